"""A script that follows the plan through any kills sees what the uninterrupted one sees, or gets an error.

The weights of the simulated model are the list of the steps that it has trained, and of the script's edits.
"""

import collections
import dataclasses
import random

import pytest

from tfdist_ext._src.checkpoint.format.saved_state import FinishedFit, SavedState
from tfdist_ext._src.checkpoint.resume.plan import Action, Call, Process, Saved, Source, plan_resume, select

pytestmark = pytest.mark.quick
STEPS = 3


@dataclasses.dataclass
class Phase:
    initial_epoch: int
    epochs: int
    edits_before: bool
    saves_after: bool


@dataclasses.dataclass
class Stored:
    saved: SavedState
    weights: list
    is_intact: bool = True


class KilledError(Exception):
    pass


class RefusedError(Exception):
    pass


class Run:
    """One process. It does with a plan what the executor and the manager do."""

    def __init__(self, directory, every, kill_at=None):
        self.directory, self.every, self.kill_at, self.actions = directory, every, kill_at, []
        self.weights, self.finished, self.step, self.may_resume, self.is_skipping = [], [], 0, True, False

    def script(self, phases):
        seen = []
        for number, phase in enumerate(phases, 1):
            if phase.edits_before:
                self.weights = [*self.weights, f"edit {number}"]
            seen.append((self.fit(Call(number, phase.epochs, phase.initial_epoch)), self.weights, self.step))
            self.tick()
            if phase.saves_after and not self.is_skipping:
                self.save(number, phase.epochs, 0, seen[-1][0])
        return seen

    def tick(self):
        if self.kill_at is not None:
            self.kill_at -= 1
            if self.kill_at < 0:
                raise KilledError

    def save(self, fit, epoch, batch, history, ends_fit=False):
        self.may_resume = False
        saved = SavedState(
            step=self.step, epoch=epoch, batch=batch, fit=fit, finished_fits=list(self.finished), ends_fit=ends_fit,
            callbacks={"history": list(history)},
        )  # fmt: skip
        self.directory.insert(0, Stored(saved, self.weights))

    def plan(self, call):
        process = Process(self.step, self.may_resume, self.is_skipping)
        newest = next((one.saved for one in self.directory if one.is_intact and self.may_resume), None)
        source, found = (
            select(newest, call, process),
            [one for one in self.directory if one.saved.fit == call.number],
        )
        if source is Source.END:
            found = [
                one
                for one in found
                if one.saved.ends_fit and one.saved.step == newest.record_of(call.number).step
            ]
        reads = source in (Source.OWN, Source.END)
        own = next((one for one in found if one.is_intact and reads), None)
        self.is_skipping = newest is not None and newest.fit > call.number
        if own:
            self.weights, self.step = own.weights, own.saved.step
        return plan_resume(Saved(newest, own and own.saved, "damaged" * (reads and not own)), call, process)

    def fit(self, call):
        plan = self.plan(call)
        self.actions.append(plan.action)
        if plan.action is Action.REFUSE:
            raise RefusedError
        if plan.action is Action.RETURN_FINISHED:
            self.finished.append(plan.record)
            return plan.record.history[0]
        first, history = call.initial_epoch * STEPS, []
        if plan.action is Action.CONTINUE:
            first, history = (
                plan.saved.epoch * STEPS + plan.saved.batch,
                list(plan.saved.callbacks["history"]),
            )
        for index in range(first, call.epochs * STEPS):
            self.tick()
            self.weights, self.step, self.may_resume = (
                [*self.weights, (call.number, index)],
                self.step + 1,
                False,
            )
            history += [index // STEPS] * ((index + 1) % STEPS == 0)
            if self.step % self.every == 0 and index + 1 < call.epochs * STEPS:
                self.save(call.number, *divmod(index + 1, STEPS), history)
        record = FinishedFit(
            step=self.step, epochs=call.epochs, is_saved=True, is_stopped=False, history=(history, {}), logs=None,
            passes=[],
        )  # fmt: skip
        self.finished.append(record)
        self.save(call.number, call.epochs, 0, history, ends_fit=True)
        return history


def attempt(seed):
    """Returns the actions of the last run of a generated script."""
    rng, phases, directory, is_damaged = random.Random(seed), [], [], False
    for _ in range(rng.randint(1, 4)):
        first = phases[-1].epochs if phases and rng.random() < 0.5 else 0
        phases.append(Phase(first, first + rng.randint(1, 3), rng.random() < 0.5, rng.random() < 0.3))
    every = rng.randint(1, 5)
    for kill_at in [*(rng.randrange(25) for _ in range(rng.randint(1, 4))), None]:
        run = Run(directory, every, kill_at)
        try:
            assert run.script(phases) == Run([], every).script(phases), f"seed {seed}"
            phases[-1].epochs += rng.random() < 0.5
        except KilledError:
            pass
        except RefusedError:
            assert is_damaged, f"seed {seed}"
            break
        if directory and rng.random() < 0.2:
            rng.choice(directory).is_intact, is_damaged = False, True
    return run.actions


def test_generated_scripts():
    counts = collections.Counter(action for seed in range(3000) for action in attempt(seed))
    assert all(counts[action] > 50 for action in set(Action) - {Action.TAKE_OVER}), counts
