"""Training with letters for batches: each is applied once, in the order the policy promises, whatever is lost."""

import pytest

from tests.parameter_server.engine.stand_ins import CountingProgram, Threads, pass_over
from tfdist_ext import errors
from tfdist_ext._src.parameter_server.engine import driver as engine
from tfdist_ext._src.parameter_server.update_policies.resuming import ResumableLedger
from tfdist_ext.update_policies import BoundedStaleness, Synchronous

pytestmark = pytest.mark.quick
LETTERS, LONG = "abcdefg", "abcdefghijklmno"


@pytest.fixture(autouse=True)
def one_device(monkeypatch):
    """There is no ps here."""
    monkeypatch.setattr(engine, "FIRST_PS", "/CPU:0")


class Run:
    """A driver on stand-ins, at the beginning of an epoch."""

    def __init__(self, policy, num_workers=2, patience_seconds=60.0, letters=LETTERS, **options):
        self.threads, self.program = Threads(num_workers), CountingProgram()
        self.driver = engine.Driver(
            self.threads,
            self.program,
            lambda version: ResumableLedger(policy, num_workers, version=version, **options),
            0,
            60.0,
            patience_seconds,
            merges=getattr(policy, "merges", False),
        )
        self.data = pass_over(letters, num_workers)
        self.driver.begin(self.data, None)

    def step(self):
        self.threads.work()
        return self.driver.next_step()

    def rest(self):
        """Trains to the end of the epoch; returns the letters of each step since its begin."""
        while self.step() is not None:
            pass
        return self.program.applied

    def total(self):
        return self.driver.counts.as_dict()["total"]


def test_rounds_take_one_batch_a_worker_in_the_order_of_the_data():
    run = Run(Synchronous())
    assert run.rest() == [["a", "b"], ["c", "d"], ["e", "f"], ["g"]]
    assert run.program.noted == run.driver.ledger.version == 4
    # One row a letter, and a byte each way.
    total = run.total()
    assert (total["applied"], total["dropped"], total["bytes_pushed"]) == (7, 0, 7)


def test_without_staleness_steps_are_those_of_one_device():
    run = Run(BoundedStaleness(0))
    assert run.rest() == [[letter] for letter in LETTERS]


def test_a_push_may_hold_several_batches():
    run = Run(BoundedStaleness(0), num_workers=1, push_every_steps=3)
    assert run.rest() == [["abc"], ["def"], ["g"]]


@pytest.mark.parametrize(
    "policy", [Synchronous(), BoundedStaleness(0), BoundedStaleness(3), BoundedStaleness(3, late="merge")]
)
@pytest.mark.parametrize("done", range(4))
def test_batches_of_a_dead_worker_are_applied_once_all_the_same(policy, done):
    """Worker 1 dies after so many jobs were done, with what it holds."""
    run = Run(policy)
    for _ in range(done):
        if run.threads.jobs:
            run.threads.do()
    run.threads.lose(1)
    applied = "".join(letter for step in run.rest() for letter in step)
    assert sorted(applied) == list(LETTERS)
    assert run.total()["applied"] == len(LETTERS)


@pytest.mark.parametrize("when", ["on_call", "after_call"])
def test_an_interrupt_around_an_apply_is_settled_by_what_the_ps_say(when):
    run = Run(BoundedStaleness(0))

    def interrupt(number):
        setattr(run.program, when, lambda number: None)
        raise KeyboardInterrupt

    run.step()
    setattr(run.program, when, interrupt)
    with pytest.raises(KeyboardInterrupt):
        run.step()
    expected = 1 if when == "on_call" else 2
    assert run.driver.ledger.version == len(run.program.applied) == run.program.noted == expected
    # Who catches it trains on, and nothing is lost or applied again.
    assert run.rest() == [[letter] for letter in LETTERS]


def test_a_pass_that_is_left_in_its_midst_is_read_on():
    run = Run(BoundedStaleness(0))
    assert [run.step(), run.step()] == [["a"], ["b"]]
    first, run.program.applied, run.program.noted = run.data, [], 0
    run.driver.begin(pass_over("xy", 2), None)
    assert run.rest() == [["x"], ["y"]]
    run.driver.begin(first, None)
    assert run.rest() == [["x"], ["y"], ["c"], ["d"], ["e"], ["f"], ["g"]]


def test_leaving_with_a_step_that_was_never_sent_does_not_wait_for_a_server():
    run = Run(BoundedStaleness(0))
    run.threads.work()
    assert run.driver.has_next(run.data)
    run.program.was_applied_on_servers = lambda: pytest.fail("A frozen server would never answer.")
    run.driver.leave()
    run.driver.begin(run.data, None)
    assert run.rest() == [[letter] for letter in LETTERS]


def test_with_nobody_there_the_wait_ends_with_who_is_missing():
    run = Run(BoundedStaleness(0), num_workers=1, patience_seconds=0.0)
    run.threads.lose(0)
    with pytest.raises(errors.WorkersLostError, match="Missing: worker:0") as caught:
        run.driver.next_step()
    assert caught.value.tasks == ("worker:0",) and caught.value.step == 0


def merged_while_the_first_worker_is_slow():
    """Three workers, s = 1: the push of worker 0 blocks version 1, and the others go on."""
    run = Run(BoundedStaleness(1, late="merge"), num_workers=3, letters=LONG)
    slow = run.threads.jobs.pop(0)
    assert run.threads.do() is run.threads.do() is None
    assert run.driver.next_step() == ["bc"]
    for _ in range(4):
        run.threads.do()
    return run, slow


def test_pushes_that_wait_on_a_worker_become_one_and_those_of_a_version_one_update():
    run, slow = merged_while_the_first_worker_is_slow()
    held = [computed.buckets for computed in set(run.driver._pushes.values())]
    # Two letters on each of two workers, sent once and counted once.
    assert sorted(map(sorted, held)) == [["df"], ["eg"]]
    run.threads.jobs.append(slow)
    run.threads.do(len(run.threads.jobs) - 1)
    assert run.driver.next_step() == ["a"]
    # All that is computed on version 1 is one update.
    (together,) = run.step()
    assert set("defg") <= set(together)
    assert sorted("".join(text for step in run.rest() for text in step)) == sorted(LONG)
    total = run.total()
    assert (total["applied"], total["dropped"], total["bytes_pushed"]) == (len(LONG), 0, len(LONG))


def test_what_was_merged_on_a_lost_worker_is_computed_again():
    run, slow = merged_while_the_first_worker_is_slow()
    run.threads.lose(1)
    run.threads.jobs.append(slow)
    assert sorted("".join(text for step in run.rest() for text in step)) == sorted(LONG)
    assert run.total()["lost"] == 3  # Two that waited, and the one that it computed.
