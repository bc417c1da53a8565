"""Holds the state that one device keeps inside the kernels of stateful `tf.random` operations."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator, Mapping, Sequence

import keras
import numpy as np

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.loop.participant import Participant, Stage

# The endings of the names of a kernel's counters, and of the key for numbers that one device does not reproduce.
COUNTER, KEY = "counter", "key"


class Counters:
    """The variables of one model's steps, which are created when a step first needs them."""

    def __init__(self) -> None:
        self._variables: dict[str, tuple[keras.Variable, list[int]]] = {}
        self._restored: dict[str, list[int]] = {}
        self._seeding = compat.operation_seeds()

    def variable(self, model: keras.Model, name: str, initial: list[int]) -> keras.Variable:
        """Returns an int64 vector. Its name ends in `COUNTER` if a new global seed resets it."""

        def create() -> keras.Variable:
            value = np.array(self._restored.pop(name, initial), np.int64)
            with model.distribute_strategy.scope():
                return keras.Variable(
                    value, dtype="int64", trainable=False, aggregation="only_first_replica", name="draws"
                )

        if name not in self._variables:
            self._variables[name] = replica_state.outside_of_everything(create), initial
        return self._variables[name][0]

    def state(self) -> dict[str, list[int]]:
        """Returns the values as plain data."""
        self.follow_seed()
        return self._restored | {name: one.numpy().tolist() for name, (one, _) in self._variables.items()}

    def load(self, state: Mapping[str, Sequence[int]]) -> None:
        """Restores the result of `state`."""
        self._seeding = compat.operation_seeds()
        self._restored = {name: list(value) for name, value in state.items()}
        for name, (variable, initial) in self._variables.items():
            variable.assign(np.array(self._restored.pop(name, initial), np.int64))

    def follow_seed(self) -> None:
        """Resets the counters if `tf.random.set_seed` has been called, because that discards all kernels."""
        if self._seeding is not compat.operation_seeds():
            self._seeding = compat.operation_seeds()
            self.load({name: value for name, value in self.state().items() if not name.endswith(COUNTER)})


_of_models: weakref.WeakKeyDictionary[keras.Model, Counters] = weakref.WeakKeyDictionary()


def of_model(model: keras.Model | None) -> Counters:
    """Returns the counters of a model; without one, empty ones."""
    return Counters() if model is None else _of_models.setdefault(model, Counters())


def forget(model: keras.Model) -> None:
    """Starts over, as one device does when `compile` discards its traces."""
    _of_models.pop(model, None)


class SeedFollower(Participant):
    """Notices a new global seed at the start of a loop and after callbacks."""

    stage = Stage.STRATEGY

    def __init__(self, model: keras.Model):
        self._model = model

    def _follow(self) -> None:
        if (counters := _of_models.get(self._model)) is not None:
            counters.follow_seed()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """See `Participant`."""
        self._follow()
        yield

    @contextlib.contextmanager
    def beginning(self) -> Iterator[None]:
        """See `Participant`."""
        yield
        self._follow()

    def step_begins(self, step: int) -> None:
        """See `Participant`."""
        self._follow()
