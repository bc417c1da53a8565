"""The membership protocol under random crashes, restarts, delays and partitions."""

import collections
import dataclasses
import itertools
import json
import random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tfdist_ext._src.collectives.elastic import wire
from tfdist_ext._src.collectives.elastic.generation import (
    Generation,
    Limits,
    Member,
    Obstacle,
    Phase,
    Process,
    Status,
    plan,
)
from tfdist_ext._src.collectives.elastic.membership import Membership

pytestmark = pytest.mark.quick


class World:
    """Processes that follow the protocol as a session does, over first-in first-out connections.

    A process's state is the list of steps that it has applied, each named by the generation that computed it.
    """

    def __init__(self, limits):
        self.limits = limits
        self.workers = range(limits.num_workers)
        self.now = 0.0
        self.machines, self.states, self.connecting = {}, {}, {}
        self.connected = collections.defaultdict(set)
        self.cut = set()
        self.mail = collections.defaultdict(collections.deque)
        self.sent = {}
        self._incarnations = itertools.count(1)

    def is_linked(self, one, other):
        return one in self.machines and other in self.machines and frozenset((one, other)) not in self.cut

    def start(self, worker):
        if worker not in self.machines:
            self.machines[worker] = Membership(Process(worker, next(self._incarnations) << 32), self.limits)
            self.states[worker] = []
            self.notice(worker)
            self.stop(worker)

    def crash(self, worker):
        for table in (self.machines, self.states, self.connecting):
            table.pop(worker, None)
        for other in self.workers:
            self.mail[other, worker].clear()

    def partition(self, side):
        self.cut = {frozenset((one, other)) for one in side for other in self.workers if other not in side}

    def cut_link(self, one, other):
        self.cut.add(frozenset((one, other)))

    def notice(self, worker):
        """Updates a process's view of its connections, which lags behind the network."""
        if worker in self.machines:
            self.machines[worker].connect(
                [w for w in self.workers if w != worker and self.is_linked(worker, w)]
            )
            self.publish(worker, again=True)

    def publish(self, worker, again=False):
        status = self.machines[worker].status
        if again or status != self.sent.get(worker):
            self.sent[worker] = status
            for other in status.reaches:
                if self.is_linked(worker, other):
                    self.mail[worker, other].append(status)

    def deliver(self, source, target):
        while self.mail[source, target] and target in self.machines:
            self.machines[target].receive(self.mail[source, target].popleft())
            self.advance(target)

    def stop(self, worker):
        """Has a process leave its generation, as after a loss or a timeout."""
        if worker in self.machines:
            state = self.states[worker]
            self.connecting.pop(worker, None)
            count = None if state is None else len(state)
            self.machines[worker].offer(
                address="", count=count, is_ready=True, now=self.now, patience_seconds=30
            )
            self.advance(worker)

    def advance(self, worker):
        if worker not in self.machines:
            return
        machine = self.machines[worker]
        machine.advance(self.now, set(self.workers) - self.machines.keys(), int(self.now))
        if machine.status.phase is Phase.WAITING and machine.status.count is None:
            self.states[worker] = None
        if machine.decided and worker not in self.connecting:
            self.connecting[worker] = machine.decided
            self.connected[machine.decided].add(worker)
        self.publish(worker)

    def establish(self, worker):
        """Completes a handshake, which some members may finish and others not."""
        generation = self.connecting.get(worker)
        if generation and len(self.connected[generation]) == len(generation.members):
            del self.connecting[worker]
            self.machines[worker].establish(generation)
            (member,) = (one for one in generation.members if one.process.worker == worker)
            if member.committed is None:
                self.states[worker] = None
            self.publish(worker)

    def running(self):
        """Returns the generations that could apply a step."""
        members = collections.Counter(
            machine.status.last for machine in self.machines.values() if machine.status.phase is Phase.RUNNING
        )
        return [generation for generation, count in members.items() if count == len(generation.members)]

    def step(self, loses):
        """Applies a step on all members but one, which misses the result and stops."""
        for generation in self.running():
            workers = [process.worker for process in generation.processes]
            states = [self.states[worker] for worker in workers if self.states[worker] is not None]
            newest = max(states, key=len)
            for state in states:
                assert state == newest[: len(state)] and len(state) >= len(newest) - 1, (
                    "members have diverged"
                )
            for worker in workers:
                self.states[worker] = newest if worker == loses else [*newest, generation.key]
            if loses in workers:
                self.stop(loses)

    def settle(self, seconds=2.0):
        """Lets time pass while all messages arrive, and members react to losses and candidates."""
        self.now += seconds
        for worker in list(self.machines):
            self.notice(worker)
        for _ in range(4):
            for source, target in itertools.permutations(self.workers, 2):
                self.deliver(source, target)
            for worker in self.workers:
                self.establish(worker)
                self.check()
        for worker, machine in self.machines.items():
            last = machine.status.last
            if machine.status.phase is Phase.RUNNING:
                is_whole = last in self.running() and all(
                    self.is_linked(worker, one.worker) for one in last.processes
                )
                if not is_whole or (machine.has_vacancy and machine.candidates):
                    self.stop(worker)
            elif worker in self.connecting:
                self.stop(worker)

    def check(self):
        running = self.running()
        assert len(running) <= 1, "two generations train at once"
        for generation in running:
            assert self.limits.min_workers <= len(generation.members) <= self.limits.max_workers

    def members(self):
        for _ in range(25):
            self.settle()
        return [sorted(process.worker for process in generation.processes) for generation in self.running()]


def started(num_workers, min_workers, max_workers=None, workers=None):
    world = World(
        Limits(num_workers=num_workers, min_workers=min_workers, max_workers=max_workers or num_workers)
    )
    for worker in workers or world.workers:
        world.start(worker)
    world.members()
    world.step(None)
    return world


def random_history(chance):
    """Returns limits and events. Settling completes a regrouping, and single deliveries leave one half done."""
    size = chance.randint(2, 6)
    fewest = chance.choice([1, 2, chance.randint(1, size)])
    everyone = range(size)

    def worker():
        return chance.randrange(size)

    def single_event():
        name = chance.choices(["deliver", "establish", "advance", "notice"], [6, 2, 1, 1])[0]
        return (name, worker(), worker()) if name == "deliver" else (name, worker())

    def partition():
        return [
            ("partition", {w for w in everyone if chance.random() < 0.5}),
            *(("notice", w) for w in everyone),
        ]

    def regroup_in_part():
        stops = [("stop", w) for w in everyone if chance.random() < 0.9]
        return [*stops, *(single_event() for _ in range(chance.randint(10, 150)))]

    kinds = {
        lambda: [*[("settle", 20.0)] * chance.randint(1, 5), ("step", chance.choice([None, worker()]))]: 5,
        partition: 4,
        regroup_in_part: 4,
        lambda: [("crash", worker())]: 2,
        lambda: [("start", worker())]: 3,
        lambda: [("cut_link", worker(), worker())]: 1,
        lambda: [single_event() for _ in range(50)]: 2,
    }
    chosen = chance.choices(list(kinds), list(kinds.values()), k=chance.randint(3, 25))
    limits = size, fewest, chance.choice([size, chance.randint(fewest, size)])
    return limits, [event for kind in chosen for event in kind()]


def histories():
    return st.integers(0, 2**32).map(lambda seed: random_history(random.Random(seed)))


def check_history(history):
    limits, events = history
    world = started(*limits)
    for name, *arguments in events:
        getattr(world, name)(*arguments)
        world.check()
    world.partition(())
    for worker in world.workers:
        world.start(worker)
    if not world.members():
        # Only the loss of every copy of the state keeps a complete cluster from training.
        assert {machine.obstacle for machine in world.machines.values()} == {Obstacle.NO_STATE}
        return
    (members,) = world.members()
    assert len(members) == limits[2]
    world.step(None)


@settings(max_examples=60, suppress_health_check=list(HealthCheck))
@given(histories())
def test_one_generation_trains_at_a_time_and_a_healed_cluster_recovers(history):
    check_history(history)


@pytest.mark.full
@settings(max_examples=1500, suppress_health_check=list(HealthCheck))
@given(histories())
def test_many_histories(history):
    check_history(history)


def test_a_worker_that_drops_its_state_rejects_a_proposal_for_its_earlier_offer():
    world = started(2, 1)
    world.partition({0})
    assert world.members() == [[0]]
    world.step(None)
    delayed = world.machines[0].status
    world.crash(0)
    world.partition(())
    world.start(0)
    world.notice(1)
    world.deliver(1, 0)
    assert world.machines[0].status.accepted.sources == {world.machines[1].status.process}
    world.machines[1].receive(delayed)
    assert world.members() == [[0, 1]]
    assert world.running()[0].sources == {world.machines[0].status.process}
    world.step(None)


@pytest.mark.parametrize(
    ("side", "members"), [({0}, [1, 2, 3]), ({3}, [0, 1, 2]), ({1, 2}, [0, 3]), ({0, 1}, [0, 1])]
)
def test_the_majority_continues_and_a_tie_goes_to_the_lowest_worker(side, members):
    world = started(4, 1)
    world.partition(side)
    assert world.members() == [members]
    others = [world.machines[worker].obstacle for worker in world.workers if worker not in members]
    assert set(others) == {Obstacle.NO_MAJORITY}
    world.partition(())
    assert world.members() == [[0, 1, 2, 3]]


def test_the_majority_is_of_the_last_generation():
    world = started(5, 1)
    for lost, members in ((0, [1, 2, 3, 4]), (4, [1, 2, 3]), (1, [2, 3]), (3, [2])):
        world.crash(lost)
        assert world.members() == [members]


def test_restarted_workers_behind_a_partition_do_not_start_a_second_run():
    world = started(5, 2)
    for worker in (2, 3, 4):
        world.crash(worker)
        world.members()
    world.partition({2, 3, 4})
    for worker in (2, 3, 4):
        world.start(worker)
    assert world.members() == [[0, 1]]
    assert world.machines[2].obstacle is Obstacle.SILENT


def test_half_without_the_lowest_worker_continues_with_its_state_once_that_one_has_restarted():
    world = started(2, 1)
    world.crash(0)
    assert world.members() == []
    world.start(0)
    assert world.members() == [[0, 1]]
    assert [(one.process.worker, one.committed) for one in world.running()[0].members] == [(1, 1), (0, None)]


def test_a_job_starts_with_a_majority_if_the_others_have_no_process():
    assert started(5, 1, workers=[1, 2, 4]).members() == [[1, 2, 4]]
    assert started(5, 1, workers=[0, 1]).members() == []


def test_two_workers_that_cannot_reach_each_other_are_not_both_members():
    world = started(4, 2)
    world.cut_link(2, 3)
    assert world.members() == [[0, 1, 2]]


def test_an_evicted_worker_returns_only_as_a_last_resort():
    world = started(3, 2, 2)
    world.machines[0].evict(world.machines[1].status.process)
    world.stop(0)
    assert world.members() == [[0, 2]]
    world.crash(2)
    assert world.members() == [[0, 1]]
    world.start(2)
    assert world.members() == [[0, 2]]


def test_a_proposal_that_others_may_have_run_must_be_outvoted_too():
    def generation(number, workers):
        return Generation(1, number, tuple(Member(Process(w, 7), "", 5) for w in workers), ())

    last, attempt = generation(1, range(5)), generation(2, [0, 1, 2])
    voters = [
        Status(process=Process(worker, 7), count=5, last=last, horizon=last.key) for worker in (2, 3, 4)
    ]
    limits = Limits(num_workers=5, min_workers=2, max_workers=5)
    assert plan(voters, (), limits, 0).processes == [(2, 7), (3, 7), (4, 7)]
    voters[0] = dataclasses.replace(voters[0], attempts=(attempt,), horizon=attempt.key)
    assert plan(voters, (), limits, 0) is Obstacle.SILENT


def test_a_status_survives_json():
    world = started(3, 2)
    world.machines[0].evict(world.machines[1].status.process)
    for worker in world.workers:
        world.stop(worker)
    world.deliver(1, 0), world.deliver(2, 0)
    status = world.machines[0].status
    assert status.accepted and status.attempts and status.last and status.evicts
    statuses = [status, *world.machines[0].peers.values()]
    fields = json.loads(json.dumps(wire.pack(statuses)))
    assert wire.unpack(fields, {}) == statuses
    assert len(fields["generations"]) == 2


def test_a_vote_that_has_timed_out_gets_longer_the_next_time():
    world = started(2, 2)
    world.stop(1), world.stop(0), world.deliver(1, 0)
    machine, voting = world.machines[0], []
    for seconds in (0, 6, 2, 6, 5):
        world.now += seconds
        world.advance(0)
        voting.append(machine.status.accepted is not None)
    assert voting == [True, False, True, True, False]


def test_an_overtaken_status_is_ignored():
    world = started(3, 2)
    earlier = world.machines[1].status
    world.stop(1)
    world.deliver(1, 0)
    world.machines[0].receive(earlier)
    assert world.machines[0].peers[1].phase is Phase.WAITING


def test_a_member_that_is_connecting_accepts_no_other_generation():
    limits = next(iter(started(2, 2).machines.values()))._limits
    first, second = (Membership(Process(worker, 1000 * (worker + 1)), limits) for worker in range(2))
    clock = iter(range(1000))

    def offer(machine):
        address = f"127.0.0.1:{1 + machine.status.process.worker}"
        machine.offer(address=address, count=0, is_ready=False, now=next(clock), patience_seconds=1)

    def exchange():
        for _ in range(12):
            now = next(clock)
            for machine, other in ((first, second), (second, first)):
                machine.connect([other.status.process.worker])
                machine.receive(other.status)
                machine.advance(now)

    offer(first)
    offer(second)
    exchange()
    assert first.decided == second.decided is not None
    second.begin_connecting()
    offer(first)  # Its attempt to connect has timed out.
    exchange()
    assert first.decided is None
    offer(second)
    exchange()
    assert first.decided == second.decided is not None
