"""Spares, eviction and `min_workers` under parameter servers, with letters for batches."""

import itertools
import string

import pytest

from tests.collectives.elastic.test_eviction import pushes
from tests.parameter_server.engine.stand_ins import CountingProgram, Threads, pass_over
from tfdist_ext import errors, events
from tfdist_ext._src.collectives.elastic.options import Elastic, EvictStragglers
from tfdist_ext._src.parameter_server import elastic_setup
from tfdist_ext._src.parameter_server.engine import driver as engine
from tfdist_ext._src.parameter_server.engine.active_workers import ActiveWorkers
from tfdist_ext._src.parameter_server.engine.ordered_reader import OrderedReader
from tfdist_ext._src.parameter_server.update_policies.resuming import ResumableLedger
from tfdist_ext.update_policies import Asynchronous, BoundedStaleness, Synchronous

pytestmark = pytest.mark.quick
LETTERS = string.ascii_lowercase
POLICIES = [
    Asynchronous(),
    Synchronous(),
    BoundedStaleness(0),
    BoundedStaleness(2),
    BoundedStaleness(1, "worker"),
]


class Run:
    """An elastic driver on three stand-in workers, at the beginning of an epoch."""

    def __init__(self, policy, too_few_workers="wait", **options):
        elastic = Elastic(evict=EvictStragglers(slowdown=1.5, window_seconds=5), **options)
        self.threads, self.program = Threads(3), CountingProgram()
        self.active = elastic_setup.active_workers(elastic, 3)
        self.evictor = elastic_setup.evictor(elastic, self.active, policy, too_few_workers)
        self.evictor._clock, self.evictor._checked_at = itertools.count(1).__next__, 0
        size = self.active.max_workers
        self.driver = engine.Driver(
            self.threads, self.program, lambda _: ResumableLedger(policy, size, too_few_workers=too_few_workers),
            0, 60.0, 60.0, active=self.active, evictor=self.evictor,
        )  # fmt: skip
        self.driver.begin(pass_over(LETTERS, size), None)

    def slow_down(self, slow, factor):
        for index in range(3):
            for record in pushes(f"worker:{index}", 0.1 * (factor if index == slow else 1)):
                self.evictor.receive(record)

    def step(self):
        """Applies a step; returns its letters, or None at the end, and the workers that got batches."""
        self.driver._evict_straggler()
        used = set()
        while self.threads.jobs:
            used.add(self.threads.jobs[0][0])
            self.threads.do()
        return self.driver.next_step(), used

    def rest(self):
        """Trains to the end, checks that each letter was applied once, and returns the workers that got batches."""
        used = set()
        while (result := self.step())[0] is not None:
            used |= result[1]
            self.driver.ledger.check()
        assert sorted(letter for step in self.program.applied for letter in step) == list(LETTERS)
        return used


@pytest.fixture
def start(monkeypatch):
    monkeypatch.setattr(engine, "FIRST_PS", "/CPU:0")
    runs = []
    yield lambda *args, **options: runs.append(Run(*args, **options)) or runs[-1]
    for run in runs:
        run.driver.close()


@pytest.fixture
def evictions():
    seen = []
    listener = events.subscribe(lambda name, fields: name == "worker_evicted" and seen.append(dict(fields)))
    yield seen
    events.unsubscribe(listener)


@pytest.mark.parametrize("policy", POLICIES)
def test_a_spare_idles_until_a_worker_is_lost(start, policy):
    assert start(policy, min_workers=1, max_workers=2).rest() == {0, 1}
    run = start(policy, min_workers=1, max_workers=2)
    run.step()
    run.threads.lose(0)
    run.threads.incarnations[0] = 1
    run.driver.worker_joined(0)
    assert run.rest() == {1, 2}


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize(("max_workers", "replacement"), [(2, "worker:2"), (3, None)])
def test_an_evicted_worker_gets_no_more_batches(start, evictions, policy, max_workers, replacement):
    run = start(policy, min_workers=2, max_workers=max_workers)
    run.step()
    run.slow_down(0, 3)
    run.step()  # Includes the job that the evicted worker already had.
    assert run.rest() == {1, 2}
    assert evictions == [
        {"task": "worker:0", "slowdown": pytest.approx(3), "phase": "network", "replacement": replacement}
    ]
    if isinstance(policy, Synchronous):
        rounds = [list(LETTERS[first : first + max_workers]) for first in range(0, 26, max_workers)]
        assert run.program.applied == rounds


@pytest.mark.parametrize(
    ("policy", "too_few_workers", "min_workers", "factor"),
    [(Asynchronous(), "wait", 3, 9), (Synchronous(), "wait", 1, 1.8), (Synchronous(), "fail", 1, 9)],
)
def test_a_slow_worker_stays_if_the_job_needs_it(
    start, evictions, policy, too_few_workers, min_workers, factor
):
    run = start(policy, too_few_workers, min_workers=min_workers)
    run.slow_down(0, factor)
    assert (run.rest(), evictions) == ({0, 1, 2}, [])


def test_an_evicted_worker_is_a_last_resort_until_it_restarts():
    workers = ActiveWorkers(min_workers=2, max_workers=3, timeout_seconds=1)
    workers.evict(0, {0: 0})
    assert workers.select({0: 0, 1: 0, 2: 0}) == [1, 2]
    assert workers.select({0: 0, 2: 0}) == [0, 2]
    assert workers.select({0: 0, 1: 1, 2: 0}) == [1, 2]
    assert workers.select({0: 1, 1: 1, 2: 0}) == [0, 1, 2]


def test_training_pauses_below_min_workers(start):
    run = start(Asynchronous(), min_workers=3, timeout_seconds=0.01)
    run.threads.lose(1)
    run.threads.work()
    with pytest.raises(
        errors.WorkersLostError, match="`min_workers=3` workers are available. Missing: worker:1"
    ):
        run.driver.next_step()
    assert run.program.applied == []
    run.threads.incarnations[1] = 1
    run.driver.worker_joined(1)
    assert run.rest() == {0, 1, 2}


def test_evaluation_skips_evicted_workers():
    threads, active = Threads(3), ActiveWorkers(min_workers=1, max_workers=2, timeout_seconds=1)
    active.evict(0, threads.incarnations)
    reader = OrderedReader(
        threads, pass_over("abcd", 2), lambda worker, letter: (worker.index, letter), 60, 60, active=active
    )
    threads.work()
    workers, letters = zip(*(reader.next_result() for _ in range(4)), strict=True)
    assert (set(workers), "".join(letters)) == ({1, 2}, "abcd")


def test_the_launcher_sets_the_range_unless_the_program_does(monkeypatch):
    monkeypatch.setenv("TFDIST_EXT_ELASTIC", "2:3")
    assert elastic_setup.resolve(None) == Elastic(min_workers=2, max_workers=3)
    assert elastic_setup.resolve(Elastic(min_workers=1)) == Elastic(min_workers=1)


@pytest.mark.parametrize(
    ("elastic", "message"),
    [(2, "must be a `tfdist_ext.Elastic`"), (Elastic(min_workers=4), "at most the 3 workers"),
     (Elastic(min_workers=1, restart=True), "unsupported with parameter servers")],
)  # fmt: skip
def test_invalid_options_are_rejected(elastic, message):
    with pytest.raises(ValueError, match=message):
        elastic_setup.active_workers(elastic_setup.resolve(elastic), 3)
