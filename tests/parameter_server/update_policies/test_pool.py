"""A pool of batches, and batches that are divided: nothing is lost, and a slow worker delays nobody."""

import heapq
import json
import math
import random

import pytest

from tfdist_ext._src.parameter_server.scheduling import loads
from tfdist_ext._src.parameter_server.update_policies.ledger import Ledger
from tfdist_ext._src.parameter_server.update_policies.policies import EqualParts
from tfdist_ext._src.parameter_server.update_policies.records import WHOLE
from tfdist_ext._src.tools.testing.ledger_chaos import LedgerChaos
from tfdist_ext.update_policies import Asynchronous, Batch, BoundedStaleness, Leases, Synchronous

pytestmark = pytest.mark.quick
DIVIDED, WITH_BACKUP = Synchronous(divide_batch=True), Synchronous(1, divide_batch=True)
POLICIES = [
    Asynchronous(),
    *(BoundedStaleness(bound, late=late) for bound in (0, 2) for late in ("wait", "merge", "drop")),
    BoundedStaleness(1, clock="worker"),
    Synchronous(),
    Synchronous(1),
    Synchronous(2, max_staleness=1),
    DIVIDED,
    WITH_BACKUP,
    EqualParts(2),
]


@pytest.mark.parametrize("policy", POLICIES, ids=str)
def test_each_batch_is_applied_once_through_kills_and_resumes(policy):
    duplicates = 0
    for seed in range(25):
        draw = random.Random(seed)
        lengths = [draw.randint(0, 9) for _ in range(4)]
        push = 1 if isinstance(policy, Synchronous) else draw.randint(1, 2)
        options = {"known": seed % 2, "is_pool": True, "requeue_dropped": True, "push_every_steps": push}
        first = LedgerChaos(policy, 4, lengths, seed, deaths=seed % 3 > 0, **options)
        first.run_epoch(num_random=150, max_steps=draw.randint(0, 12))
        second = LedgerChaos(policy, 4, lengths, seed + 1, stopped=[seed % 4][: seed % 5 == 0], **options)
        second.leases.load_state_dict(first.leases.state_dict())
        second.run_epoch(num_random=150)
        assert first.applied + second.applied == dict.fromkeys(first.all_batches, 1)
        if getattr(policy, "clock", "version") == "version":
            assert second.max_staleness <= getattr(policy, "max_staleness", math.inf)
        duplicates += sum("its part" in drop.reason for drop in first.ledger.drops)
    assert (duplicates > 0) == (policy in (WITH_BACKUP, EqualParts(2)))


def simulated(policy, seconds, num_batches=400, epochs=2, stall=lambda version, worker: 0, rows=64):
    """Returns batches per second, and the dispatches. `seconds` is each worker's time for a whole batch."""
    now, arrivals, started = 0.0, [], []
    ledger = Ledger(policy, len(seconds), requeue_dropped=True, clock=lambda: now)
    for worker in range(len(seconds)):
        ledger.joined(worker)
    for _ in range(epochs):
        lengths = [len(range(shard, num_batches, len(seconds))) for shard in range(len(seconds))]
        ledger.begin_epoch(leases := Leases(len(seconds), lengths, is_pool=True, looks_ahead=True))
        while not ledger.epoch_finished:
            if apply := ledger.next_apply():
                ledger.applied(apply)
                continue
            for one in ledger.dispatches():
                start, stop = (round(bound * rows / WHOLE) for bound in one.part or (0, WHOLE))
                duration = seconds[one.worker] * (stop - start) / rows + stall(ledger.version, one.worker)
                heapq.heappush(arrivals, (now + duration, one.push_id, stop - start))
                started.append(one)
            if now + ledger.seconds_to_wait < arrivals[0][0]:
                now += ledger.seconds_to_wait + 1e-9
            else:
                now, push_id, size = heapq.heappop(arrivals)
                ledger.arrived(push_id, size)
        ledger.close_epoch()
        assert leases.num_applied == num_batches
    return epochs * num_batches / now, started


@pytest.mark.parametrize(
    ("policy", "least"),
    [(Asynchronous(), 0.99), (BoundedStaleness(16), 0.99), (BoundedStaleness(4), 0.85), (DIVIDED, 0.95)],
    ids=str,
)
def test_fast_workers_do_more(policy, least):
    rate, _ = simulated(policy, [1, 3, 1, 1])
    assert rate >= least * (3 + 1 / 3)


@pytest.mark.parametrize("policy", [Asynchronous(), BoundedStaleness(0), BoundedStaleness(1)], ids=str)
def test_equal_workers_take_turns_and_know_their_next_batch(policy):
    _, started = simulated(policy, [1, 1, 1, 1], num_batches=40, epochs=1)
    assert all(one.batches[0].shard == one.worker for one in started)
    assert [one.following for one in started[:-4]] == [one.batches[0] for one in started[4:]]


def test_parts_stay_equal_unless_speeds_differ():
    def sizes(policy, seconds):
        return {one.part.stop - one.part.start for one in simulated(policy, seconds, 20)[1]}

    assert sizes(DIVIDED, [1, 1.05, 0.98, 1]) == sizes(EqualParts(), [1, 3, 1, 1]) == {WHOLE // 4}


def test_a_very_slow_worker_is_only_measured_again():
    rate, started = simulated(DIVIDED, [1, 1, 100], num_batches=2000)
    assert rate > 1.8 and 3 < sum(one.worker == 2 for one in started) < 100


def test_a_backup_worker_hides_stalls_and_costs_nothing_without_them():
    def stall(version, worker):
        return 5 * (version % 20 == 19 and worker == version // 20 % 4)

    assert simulated(WITH_BACKUP, [1] * 4, stall=stall)[0] > 1.4 * simulated(DIVIDED, [1] * 4, stall=stall)[0]
    assert simulated(WITH_BACKUP, [1] * 4)[0] == simulated(DIVIDED, [1] * 4)[0] == 4


def test_reservations_move_with_the_leases_but_are_not_saved():
    leases = Leases(2, [4, 4], is_pool=True, looks_ahead=True)
    leases.set_workers([0, 1], 2)
    leases.reserve(0, 2)
    leases.apply(*leases.take(leases.peek(1)))
    leases.reserve(1, 1)
    moved = Leases(2, is_pool=True)
    moved.take_over(loads(json.dumps(leases.hand_over())))
    moved.check()
    assert [moved.peek(worker) for worker in range(3)] == [Batch(0, 0), Batch(1, 1), Batch(0, 2)]
    assert moved.state_dict() == leases.state_dict() and leases.state_dict()["pending"] == [[0, 0]]


def test_a_pool_continues_shards_that_were_read_at_different_speeds():
    shards = [{"position": at, "end": 3, "num_applied": at, "num_dropped": 0} for at in (3, 1)]
    shards[0]["num_applied"], shards[1]["end"] = 2, None
    chaos = LedgerChaos(DIVIDED, 2, [3, 3], 0, is_pool=True)
    chaos.leases.load_state_dict({"shards": shards, "pending": [[0, 2]], "doubtful": []})
    chaos.run_epoch()
    assert list(chaos.applied) == [Batch(1, 1), Batch(0, 2), Batch(1, 2)]
