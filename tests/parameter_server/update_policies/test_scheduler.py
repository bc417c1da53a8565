"""The scheduler against simulated workers, servers and a chief that act in a random order."""

import collections
import itertools
import json
import math
import random

import pytest

from tests.parameter_server.update_policies.replay import replay
from tfdist_ext._src.parameter_server.update_policies import portable
from tfdist_ext._src.parameter_server.update_policies.cursors import Cursor
from tfdist_ext._src.parameter_server.update_policies.moving import MovableLedger
from tfdist_ext._src.parameter_server.update_policies.scheduler import STOP, Arrival, Scheduler
from tfdist_ext.update_policies import (
    Asynchronous,
    Batch,
    BoundedStaleness,
    HyperbolicStaleness,
    Leases,
    Synchronous,
)

pytestmark = pytest.mark.quick
POLICIES = [
    Asynchronous(HyperbolicStaleness(0.5)),
    *(BoundedStaleness(bound, late=late) for bound in (0, 2) for late in ("wait", "merge", "drop")),
    BoundedStaleness(1, clock="worker"),
    BoundedStaleness(math.inf),
    Synchronous(),
    Synchronous(1),
    Synchronous(2, max_staleness=1),
]
LENGTHS = [7, 6, 6, 2]


class Job:
    def __init__(self, policy, lengths, **options):
        self.now = 0.0
        self.ledger = MovableLedger(policy, len(LENGTHS), clock=lambda: self.now, **options)
        for worker in range(len(LENGTHS)):
            self.ledger.joined(worker)
        leases = Leases(len(LENGTHS), lengths)
        self.ledger.begin_epoch(leases)
        self.scheduler = Scheduler(
            self.ledger, leases, itertools.count(), 10.0, lambda: self.now, getattr(policy, "merges", False)
        )
        self.queues = collections.defaultdict(collections.deque)
        self.jobs = collections.defaultdict(collections.deque)
        self.loops, self.computing, self.stored = {}, {}, {}
        self.cursors = collections.defaultdict(list)
        self.applied, self.record, self.version = [], [], 0

    def work(self, worker):
        """Advances a worker by one action."""
        if worker in self.computing:
            push_id, batch, version = self.computing.pop(worker)
            self.stored[push_id] = [(batch, version)]
            self.scheduler.arrived(worker, push_id, Arrival(rows=2))
        elif worker not in self.loops and self.jobs[worker]:
            self.loops[worker], cursor = self.jobs[worker].popleft()
            self.cursors[worker].append(cursor)
            self.scheduler.started(worker, self.loops[worker], list(self.cursors[worker]))
        elif worker in self.loops and self.queues[worker]:
            ticket, version = self.queues[worker].popleft()
            assert ticket.loop <= self.loops[worker]
            if ticket.loop == self.loops[worker]:
                self.take(ticket, version)

    def take(self, ticket, version):
        worker = ticket.worker
        if ticket.iterator == STOP:
            del self.loops[worker]
            return
        source, unread, held = self.cursors[worker][ticket.iterator]
        batch = Batch(source, unread + ticket.command.first - 1 if ticket.command.first else held)
        self.cursors[worker][ticket.iterator] = ticket.cursor
        if batch.position < LENGTHS[batch.shard]:
            self.computing[worker] = ticket.push_id, batch, version
        else:
            assert self.scheduler.ran_out(worker, self.loops.pop(worker)) in (None, self.cursors[worker])

    def kill(self, worker):
        for state in (self.loops, self.computing, self.cursors, self.jobs):
            state.pop(worker, None)
        self.scheduler.lost(worker)

    def run(self, num_updates, between=lambda: None, looks_ahead=False):
        self.scheduler.begin_run(num_updates, looks_ahead, 1.0)
        before = self.version
        while (order := self.scheduler.next_order()) is None or not self.carry_out(order):
            self.now += 0.125
            between()
        assert self.version - before <= num_updates
        report = json.loads(json.dumps(self.scheduler.end_run()))
        self.record += report["record"]
        for worker, loop, *batch in report["wanted"]:
            self.jobs[worker].append((loop, Cursor(*batch)))
        return report

    def carry_out(self, order):
        parts = [part for push_id in order.pushes for part in self.stored[push_id]]
        assert sum(push.weight for push in order.pushes.values()) == len(parts)
        if order.is_merge:
            self.stored[next(iter(order.pushes))] = parts
        else:
            self.applied += [(*part, self.version) for part in parts]
            self.version += bool(parts)
        for push_id in order.deleted:
            del self.stored[push_id]
        for ticket in order.tickets:
            self.queues[ticket.worker].append((ticket, self.version))
        return order.is_last


@pytest.mark.parametrize("lengths", [LENGTHS, None], ids=["known lengths", "unknown lengths"])
@pytest.mark.parametrize("policy", POLICIES, ids=str)
def test_kills_and_pauses_lose_no_batch_and_keep_the_bound(policy, lengths):
    for seed in range(15):
        draw, job, dead = random.Random(seed), Job(policy, lengths, requeue_dropped=True), set()

        def work(draw=draw, job=job):
            for worker in draw.choices(range(4), weights=[1, 4, 4, 4], k=3):
                job.work(worker)

        for _ in range(2000):
            if job.run(draw.choice([0, 1, 5]), work, looks_ahead=draw.random() < 0.2)["is_finished"]:
                break
            worker, event = draw.randrange(4), draw.random()
            if worker in dead:
                dead.remove(worker)
                job.scheduler.joined(worker)
            elif event < 0.1:
                dead.add(worker)
                job.kill(worker)
            elif event < 0.15:
                job.scheduler.pause()
                job.run(0)
                for worker in list(range(4)) * 30:
                    job.work(worker)
                assert not job.loops
                job.scheduler.resume()
        expected = [Batch(shard, position) for shard, end in enumerate(LENGTHS) for position in range(end)]
        assert sorted(batch for batch, _, _ in job.applied) == expected
        if getattr(policy, "clock", "version") == "version":
            assert max(at - read for _, read, at in job.applied) <= getattr(policy, "max_staleness", math.inf)
        replayed = replay(job.record, policy, 4, lengths, requeue_dropped=True)
        assert replayed.statistics.state_dict() == job.ledger.statistics.state_dict()
        job.scheduler.close(reads_again=False)
        job.run(0)
        assert not job.stored


def test_pushes_that_wait_for_a_straggler_do_not_pile_up():
    job = Job(BoundedStaleness(1, late="merge"), LENGTHS)
    for _ in range(20):
        job.run(5, lambda: [job.work(worker) for worker in (1, 2)])
    assert job.ledger.statistics.total().held >= 10
    assert len(job.stored) <= 4


def test_only_time_within_runs_makes_a_push_overdue():
    job = Job(Asynchronous(), LENGTHS)
    job.run(1)
    job.now += 1000
    reports = [job.run(1) for _ in range(11)]
    assert [report["overdue"] for report in reports] == [[]] * 10 + [[0, 1, 2, 3]]
    assert "waits for worker 0" in reports[0]["waiting_for"]


def test_too_few_workers_end_the_run_at_once():
    job = Job(Synchronous(), LENGTHS, too_few_workers="fail")
    job.kill(1)
    assert "4" in job.run(5)["too_few"]
    assert job.now == 0


@pytest.mark.parametrize("policy", POLICIES, ids=str)
def test_built_in_policies_are_portable(policy):
    assert portable.is_portable(policy)
    assert portable.from_plain(json.loads(json.dumps(portable.to_plain(policy)))) == policy


def test_subclasses_and_custom_dampings_are_not_portable():
    assert not portable.is_portable(type("Asynchronous", (Asynchronous,), {})())
    assert not portable.is_portable(Asynchronous(lambda staleness: 1.0))
