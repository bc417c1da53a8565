"""The eviction rule on recorded times."""

import pytest

from tfdist_ext._src.collectives.elastic.eviction import find_straggler
from tfdist_ext._src.collectives.elastic.options import EvictStragglers

pytestmark = pytest.mark.quick
RULE = EvictStragglers(slowdown=2, window_seconds=5)


def steps(num_workers, slow_compute, *, start=0.0, end=20.0):
    """Steps with 0.01 s of input and 0.04 s of compute; the last worker computes for `slow_compute(time)`."""
    records, time = [], start
    while time < end:
        computes = [0.04] * (num_workers - 1) + [slow_compute(time)]
        ended = time + 0.01 + max(computes)
        for index, compute in enumerate(computes):
            seconds = {"input": 0.01, "compute": compute, "apply": 0.0}
            seconds["communication"] = max(computes) - compute
            records.append(
                {"kind": "steps", "task": f"worker:{index}", "began": time, "ended": ended, "count": 1}
                | {"seconds": seconds}
            )
        time = ended
    return records


def pushes(task, seconds, *, end=20.0):
    phases = {"input": 0.0, "pull": seconds - 0.05, "compute": 0.05, "push": 0.0}
    return [
        {"kind": "pushes", "task": task, "began": i * seconds, "ended": (i + 1) * seconds, "count": 1}
        | {"seconds": phases, "hidden_seconds": 0.0}
        for i in range(int(end / seconds))
    ]


def test_a_slow_worker_is_found_with_the_slowdown_of_its_whole_batch():
    found = find_straggler(RULE, steps(3, lambda time: 0.14), has_spare=False)
    assert (found.task, found.phase) == ("worker:2", "compute")
    assert found.factor == pytest.approx((0.01 + 0.14) / (0.01 + 0.04))


@pytest.mark.parametrize(
    "slow_compute",
    [
        pytest.param(lambda time: 0.04, id="equal"),
        pytest.param(lambda time: 0.085, id="only one phase is twice as slow"),
        pytest.param(lambda time: 0.14 if time > 15.5 else 0.04, id="shorter than the window"),
        pytest.param(lambda time: 0.14 if time < 19 else 0.04, id="recovered"),
        pytest.param(lambda time: 0.04 if 16 < time < 18 else 0.14, id="interrupted"),
        pytest.param(lambda time: 30.0 if time > 19.9 else 0.04, id="one stall"),
    ],
)
def test_a_worker_stays_unless_it_is_slow_throughout_the_window(slow_compute):
    assert find_straggler(RULE, steps(3, slow_compute), has_spare=True) is None


def test_a_worker_that_became_slow_is_found_after_the_window():
    records = steps(3, lambda time: 0.14 if time > 14 else 0.04)
    assert find_straggler(RULE, records, has_spare=True).task == "worker:2"


def test_too_few_records_find_nothing():
    for records in ([], steps(1, lambda time: 0.14), steps(3, lambda time: 0.14, end=4.5)):
        assert find_straggler(RULE, records, has_spare=True) is None


def test_a_pause_does_not_count_toward_the_window():
    def with_pause(seconds):
        before = steps(3, lambda time: 0.14, end=seconds)
        return before + steps(3, lambda time: 0.14, start=100, end=100 + seconds)

    assert find_straggler(RULE, with_pause(1), has_spare=True) is None
    assert find_straggler(RULE, with_pause(3), has_spare=True).task == "worker:2"


@pytest.mark.parametrize(
    ("num_workers", "has_spare", "is_evicted"), [(2, False, False), (2, True, True), (3, False, True)]
)
def test_without_a_spare_the_others_must_be_faster_alone(num_workers, has_spare, is_evicted):
    rule = EvictStragglers(slowdown=1.2, window_seconds=5)
    records = steps(num_workers, lambda time: 0.08)  # A slowdown of 1.8, between 3/2 and 2/1.
    assert (find_straggler(rule, records, has_spare=has_spare) is not None) == is_evicted


@pytest.mark.parametrize("seconds", [0.5, 6.0])
def test_the_slowest_pusher_is_found_even_if_a_batch_exceeds_the_window(seconds):
    records = [*pushes("worker:0", 0.1), *pushes("worker:1", 0.1), *pushes("worker:2", 0.1)]
    records += pushes("worker:3", 0.25) + pushes("worker:4", seconds)
    found = find_straggler(RULE, records, has_spare=False)
    assert (found.task, found.phase) == ("worker:4", "network")
    assert found.factor == pytest.approx(seconds / 0.1)


def test_a_worker_that_left_is_ignored():
    records = [*pushes("worker:0", 0.1), *pushes("worker:1", 0.1), *pushes("worker:2", 0.5, end=10)]
    assert find_straggler(RULE, records, has_spare=True) is None


@pytest.mark.parametrize(("seconds", "expected"), [(0.5, "worker:2"), (0.1, None)])
def test_a_pusher_is_compared_with_workers_that_have_finished_their_share(seconds, expected):
    records = [*pushes("worker:0", 0.1, end=0.4), *pushes("worker:1", 0.1, end=0.4)]
    found = find_straggler(RULE, records + pushes("worker:2", seconds, end=7), has_spare=True)
    assert (found and found.task) == expected
    assert find_straggler(RULE, records + pushes("worker:2", seconds, end=4), has_spare=True) is None


def test_a_slow_worker_with_a_small_share_is_replaced_only_by_a_spare():
    records = [
        one | {"share": 0.3 if one["task"] == "worker:2" else 1.35} for one in steps(3, lambda time: 0.04)
    ]
    assert find_straggler(RULE, records, has_spare=True).factor == pytest.approx(4.5)
    assert find_straggler(RULE, records, has_spare=False) is None
