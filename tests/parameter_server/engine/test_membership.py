"""Who is there, slow, lost, back or given up? Time is an argument, and nothing is called."""

import itertools
import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from tfdist_ext._src.parameter_server.engine.departures import stays_for_step
from tfdist_ext._src.parameter_server.engine.membership import Do, Failure, Servers, Workers
from tfdist_ext._src.parameter_server.engine.roster import Roster
from tfdist_ext.cluster import Task

pytestmark = pytest.mark.quick
CALL, FETCH = False, True
CUT = Failure(is_remote=True, unreachable=True, forgot=False, answers=True)
DEAD = Failure(is_remote=True, unreachable=True, forgot=False, answers=False)
RESTARTED = Failure(is_remote=True, unreachable=False, forgot=True, answers=True)
USERS_OWN = Failure(is_remote=True, unreachable=False, forgot=False, answers=True)
PYTHON = Failure(is_remote=False, unreachable=False, forgot=False, answers=True)
LOST = Do.TELL_LOST | Do.PROBE


@pytest.fixture
def workers():
    found = Workers(2, 0.0)
    found.timeout_seconds = 10.0
    return found


def test_a_worker_with_notice_gets_no_jobs_and_its_replacements_use_up_no_limit(workers):
    workers.notice(1, 0)
    for incarnation in range(10):
        assert workers.notice(0, incarnation + 1) is Do.NOTHING
        assert workers.notice(0, incarnation) is Do.TELL_LOST
        assert workers.present() == [] and workers.absent() == {0: "", 1: ""}
        assert workers.seen(0, answers=True, listens=True, now=1.0)[0] is Do.PROBE
        assert workers.call_failed(0, CALL, CUT) is Do.CONNECT
        assert workers.connection_tried(0, listens=True) is Do.NOTHING
        workers.connected(0, 1.0)
        assert workers.present() == [0]


def test_the_last_worker_stays_while_the_chief_is_in_a_step_and_not_for_long():
    assert stays_for_step(noticed_at=0.0, needed_at=math.inf, now=9.9)
    assert not stays_for_step(noticed_at=0.0, needed_at=math.inf, now=10.0)
    assert stays_for_step(noticed_at=0.0, needed_at=3.0, now=3.9)
    assert not stays_for_step(noticed_at=0.0, needed_at=3.0, now=4.0)
    assert not stays_for_step(noticed_at=5.0, needed_at=-math.inf, now=6.0)


def seen(workers, now, answers=True, listens=True, index=0):
    return workers.seen(index, answers=answers, listens=listens, now=now)[0]


def test_a_call_that_lasts_too_long_is_not_waited_for_until_it_ends(workers):
    workers.call_begins(0, CALL, 5.0)
    assert seen(workers, 15.0) == Do.NOTHING
    assert seen(workers, 15.1) == LOST
    assert seen(workers, 20.0) == Do.NOTHING  # Said once.
    assert workers.present() == [1] and workers.absent() == {0: "slow"}
    assert workers.call_ends(0, CALL) == Do.TELL_JOINED
    assert workers.present() == [0, 1]
    assert workers.incarnations() == {0: 0, 1: 0}


def test_a_silent_worker_is_cut_off_again_and_again_and_its_next_failure_means_a_new_connection(workers):
    workers.call_begins(0, CALL, 1.0)
    assert seen(workers, 10.0, answers=False) == Do.NOTHING
    assert seen(workers, 10.1, answers=False) == LOST | Do.HANG_UP
    assert seen(workers, 12.0, answers=False) == Do.HANG_UP
    workers.call_returned(0, CALL)
    # It answers by now, but was cut off: whatever was new meanwhile has not come there.
    assert workers.call_failed(0, CALL, USERS_OWN) == Do.CONNECT
    assert workers.absent() == {0: ""}


def test_one_that_died_idle_is_probed(workers):
    assert seen(workers, 1.0, answers=False, listens=False) == Do.PROBE
    workers.call_begins(0, CALL, 1.0)
    assert seen(workers, 1.5, answers=False, listens=False) == Do.NOTHING  # The call itself will fail.


@pytest.mark.parametrize(
    ("failure", "of_call", "of_fetch"),
    [
        (CUT, Do.TRY_AGAIN, Do.PROBE),
        (DEAD, Do.CONNECT, Do.PROBE),
        (RESTARTED, Do.CONNECT, Do.PROBE),
        (USERS_OWN, Do.BLAME_JOB, Do.BLAME_JOB),
        (PYTHON, Do.BLAME_JOB, Do.BLAME_JOB),
    ],
)
def test_what_follows_from_a_failure(workers, failure, of_call, of_fetch):
    assert workers.call_failed(0, FETCH, failure) == of_fetch
    assert workers.present() == [0, 1]
    assert workers.call_failed(0, CALL, failure) == of_call
    assert (0 in workers.there()) == (of_call != Do.CONNECT)


def test_five_failures_in_a_row_make_one_connection_and_each_pause_is_twice_the_one_before(workers):
    pauses = []
    for _ in range(4):
        assert workers.call_failed(0, CALL, CUT) == Do.TRY_AGAIN
        pauses.append(workers.pause(0))
    assert pauses == [0.2, 0.4, 0.8, 1.6]
    workers.call_succeeded(0)
    for _ in range(4):
        assert workers.call_failed(0, CALL, CUT) == Do.TRY_AGAIN
    assert workers.call_failed(0, CALL, CUT) == Do.CONNECT


def test_calls_that_fail_because_a_ps_is_out_of_reach_are_not_held_against_a_worker(workers):
    for _ in range(9):
        assert workers.call_failed(0, CALL, CUT._replace(servers_are_reached=False)) == Do.TRY_AGAIN
    assert workers.pause(0) == 1.6
    assert workers.call_failed(0, CALL, CUT) == Do.CONNECT


def test_five_useless_connections_end_training_only_where_nobody_else_is_there(workers):
    for failure in (DEAD, RESTARTED):
        workers.call_failed(0, CALL, failure)
        tried = [workers.connection_tried(0, listens=True) for _ in range(5)]
        assert tried == [Do.NOTHING] * 5  # worker:1 goes on.
        workers.connected(0, 1.0)
    workers.call_failed(1, CALL, DEAD)
    workers.call_failed(0, CALL, DEAD)
    assert workers.connection_tried(0, listens=True) == Do.GIVE_UP
    assert [workers.connection_tried(1, listens=False) for _ in range(9)] == [Do.NOTHING] * 9


def test_who_does_not_answer_is_left_out_and_learns_of_it(workers):
    assert workers.to_leave_out({0: True, 1: False}, None) == ({1}, [1])
    # It answers now, but was left out: its next failure means a new connection.
    assert workers.call_failed(1, CALL, USERS_OWN) == Do.CONNECT
    assert workers.to_leave_out({0: True}, 1) == (set(), [])
    workers.connected(1, 3.0)
    assert workers.incarnations() == {0: 0, 1: 1}
    assert workers.call_failed(1, CALL, USERS_OWN) == Do.BLAME_JOB


class AnyHistory(RuleBasedStateMachine):
    """Whatever happens to two workers, what is said of them agrees with what is done."""

    def __init__(self):
        super().__init__()
        self.workers, self.now = Workers(2, 0.0), 0.0
        self.workers.timeout_seconds = 10.0
        self.told, self.calls, self.dead = {0, 1}, set(), set()

    def obey(self, index, do):
        if Do.TELL_LOST in do:
            assert index in self.told
            self.told.discard(index)
        if Do.TELL_JOINED in do:
            assert index not in self.told
            self.told.add(index)
        if Do.CONNECT in do:
            self.told.discard(index)
            self.dead.add(index)

    @rule(index=st.integers(0, 1), seconds=st.floats(0, 12), answers=st.booleans(), listens=st.booleans())
    def look(self, index, seconds, answers, listens):
        self.now += seconds
        if self.workers.is_watched(index):
            do, _ = self.workers.seen(index, answers=answers, listens=listens or answers, now=self.now)
            self.obey(index, do)

    @rule(index=st.integers(0, 1), fetches=st.booleans())
    def begin(self, index, fetches):
        if index not in self.dead and (index, fetches) not in self.calls:
            self.calls.add((index, fetches))
            self.workers.call_begins(index, fetches, self.now)

    @precondition(lambda self: self.calls)
    @rule(data=st.data(), failure=st.sampled_from([None, CUT, DEAD, RESTARTED, USERS_OWN, PYTHON]))
    def end(self, data, failure):
        index, fetches = data.draw(st.sampled_from(sorted(self.calls)))
        self.calls.remove((index, fetches))
        self.workers.call_returned(index, fetches)
        if failure is None:
            self.workers.call_succeeded(index)
        elif index not in self.dead:
            self.obey(index, self.workers.call_failed(index, fetches, failure))
        self.obey(index, self.workers.call_ends(index, fetches))

    @precondition(lambda self: self.dead)
    @rule(data=st.data(), listens=st.booleans())
    def connect(self, data, listens):
        index = data.draw(st.sampled_from(sorted(self.dead)))
        gives_up = self.workers.connection_tried(index, listens) == Do.GIVE_UP
        assert not (gives_up and self.workers.present())
        if listens:
            before = self.workers.connections(index)
            self.workers.to_leave_out(dict.fromkeys(self.workers.there(), True), index)
            self.workers.connected(index, self.now)
            assert self.workers.connections(index) == before
            self.dead.remove(index)
            self.told.add(index)

    @invariant()
    def who_is_told_of_is_present(self):
        assert set(self.workers.present()) == self.told
        assert set(self.workers.there()) == {0, 1} - self.dead
        assert set(self.workers.absent()) == {0, 1} - self.told


TestAnyHistory = AnyHistory.TestCase


# --- parameter servers ----------------------------------------------------------------------------------------------
FIRST, SECOND = Task("ps", 0), Task("ps", 1)
ADDRESSES = {FIRST: "10.0.0.1:2222", SECOND: "10.0.0.2:2222"}


def servers(now=0.0, addresses=ADDRESSES):
    found = Servers(addresses, now)
    found.patience_seconds = 60.0
    return found


def test_a_silent_ps_is_named_after_5_seconds_and_every_30_and_given_up_in_the_end():
    found, said = servers(100.0), {}
    for now in range(101, 171):
        assert found.seen(FIRST, True, now) is None
        if (words := found.seen(SECOND, False, now)) is not None:
            said[now] = words
        assert found.given_up() == ({SECOND: now - 100.0} if now > 160 else {})
    assert list(said) == [105, 135, 165]
    assert said[105] == "ps:1 at 10.0.0.2:2222 does not answer (5 s); training waits 60 s for it."


def test_one_that_answers_again_is_no_longer_given_up():
    found = servers()
    found.seen(FIRST, False, 61.0)
    found.seen(SECOND, True, 61.0)
    assert set(found.given_up()) == {FIRST}
    found.seen(FIRST, True, 62.0)
    assert found.given_up() == {}
    # Whoever has waited in vain for workers asks who is silent at all.
    found.seen(SECOND, False, 70.0)
    assert found.given_up() == {} and found.given_up(5.0) == {SECOND: 9.0}


@given(st.lists(st.tuples(st.floats(0.1, 40.0), st.booleans()), max_size=40))
def test_given_up_and_named_follow_from_the_last_answer_alone(looks):
    found = servers(addresses={FIRST: "10.0.0.1:2222"})
    times = list(itertools.accumulate(pause for pause, _ in looks))
    last_answer, said_at = 0.0, None
    for now, (_, answers) in zip(times, looks, strict=True):
        words = found.seen(FIRST, answers, now)
        if answers:
            last_answer, said_at = now, None
        due = not answers and (now >= last_answer + 5.0 if said_at is None else now >= said_at + 30.0)
        assert (words is not None) == due
        said_at = now if due else said_at
        silence = now - last_answer if not answers else 0.0
        assert found.given_up() == ({FIRST: silence} if silence > 60.0 else {})


# --- who has been told ------------------------------------------------------------------------------------------------
@given(st.lists(st.dictionaries(st.integers(0, 3), st.integers(0, 2)), max_size=10))
def test_a_roster_tells_of_each_change_once(history):
    roster, known = Roster(), {}
    for incarnations in history:
        lost, joined = roster.changes(incarnations)
        assert sorted(lost) == [index for index in sorted(known) if incarnations.get(index) != known[index]]
        assert sorted(joined) == [i for i in sorted(incarnations) if known.get(i) != incarnations[i]]
        assert roster.changes(incarnations) == ([], [])
        known = incarnations


def test_a_roster_knows_whom_it_was_told_of():
    roster = Roster()
    assert roster.joined(1, 0) and not roster.joined(1, 0) and roster.joined(1, 1)
    roster.lost(1)
    assert roster.changes({1: 1}) == ([], [1])
