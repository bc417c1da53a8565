"""How a worker of a large job finds its hub, and whom it considers reachable."""

import pytest

from tfdist_ext._src.collectives.elastic import routing

pytestmark = pytest.mark.quick
EVERYONE = set(range(64))


def attached():
    route = routing.for_job(40, 64, timeout_seconds=5)
    route.advance(0, {0}, set())
    assert route.needs_digest and not route.reaches
    route.note_digest(0, EVERYONE)
    route.advance(0, {0}, set())
    return route


def test_one_link_reaches_everyone():
    route = attached()
    assert (route.links, route.recipients, route.reaches) == ({0}, {0}, EVERYONE - {40})
    assert not (route.is_searching or route.is_settling)


def test_the_search_widens_until_a_worker_answers_and_then_narrows():
    route, widths = attached(), []
    for now in range(1, 8):
        route.advance(now, set(), set())
        widths.append(len(route.links))
    assert widths == [2, 4, 8, 16, 32, 40, 40] and not route.reaches
    route.advance(8, {3, 7}, set())
    assert (route.links, route.recipients) == ({0, 1, 2, 3}, {3})


def test_proposals_wait_for_the_others_to_find_the_new_hub():
    for arrived, now, is_settling in [(50, 2, True), (64, 2, False), (50, 7, False)]:
        route = attached()
        route.advance(1, set(), set())
        route.advance(1, {1}, set())
        route.note_digest(1, range(1, arrived))
        route.advance(now, {1}, set())
        assert route.is_settling is is_settling


def test_a_silent_or_incompatible_worker_is_not_the_hub():
    for now, incompatible in [(6, set()), (1, {0})]:
        route = routing.for_job(40, 64, timeout_seconds=5)
        route.advance(0, {0}, set())
        route.advance(now, {0, 1}, incompatible)
        route.note_digest(1, {1, 2, 40})
        route.advance(now, {0, 1}, incompatible)
        assert route.reaches == {1, 2}


def test_a_doubted_worker_is_unreachable_until_a_direct_link_comes_up():
    route = attached()
    route.doubt(9, 0)
    route.advance(1, {0}, set())
    assert 9 in route.links and 9 in route.reaches
    route.advance(5, {0}, set())
    assert 9 not in route.reaches
    route.advance(6, {0, 9}, set())
    assert 9 in route.reaches and route.links == {0}
