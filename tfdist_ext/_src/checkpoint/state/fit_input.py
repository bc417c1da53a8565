"""Tracks what one `fit` reads, other than the dataset of its training state."""

from __future__ import annotations

import contextlib
import itertools
import types
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import position_of
from tfdist_ext._src.checkpoint.state import input_changes, python_objects
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext._src.checkpoint.state.pass_order import repeats_shared_shuffle, reshuffling_stages
from tfdist_ext._src.checkpoint.state.python_input import Call, PythonInput
from tfdist_ext._src.checkpoint.state.resumed_input import ResumedInput
from tfdist_ext._src.checkpoint.state.validation_passes import ValidationPasses
from tfdist_ext._src.data.preprocessing.skipping import Progress
from tfdist_ext._src.data.replicas import sharded_py_dataset
from tfdist_ext._src.step.loop.epochs import Epochs, Execution, Reader, WrappingReader

_TRAINING, _VALIDATION, _SET_UP = "training", "validation", "set_up"
_PYTHON_DATA = (keras.utils.PyDataset, types.GeneratorType)
_DATASETS = (tf.data.Dataset, tf.distribute.DistributedDataset)

# By Keras' iterator of the training data.
_tracked: weakref.WeakKeyDictionary[Epochs, weakref.ref[FitInput]] = weakref.WeakKeyDictionary()


class FitInput:
    """The training and validation data of the `fit` whose callbacks are starting.

    Args:
        fit: The call.
        position: The position in its training data.

    Attributes:
        position: The position.
        is_python: Whether the training data is a `PyDataset` or a generator.
        is_sharded_python: Whether each worker loads its own part of such data.
        shares_shuffle: Whether validation changes the order of the training data.
    """

    def __init__(self, fit: compat.RunningFit, position: InputPosition) -> None:
        self._fit: compat.RunningFit | None = fit
        self.position, epochs = position, fit.epochs
        self.is_python = isinstance(epochs.given, _PYTHON_DATA)
        self.is_sharded_python = any(map(sharded_py_dataset.opts_in, (epochs.given, fit.validation_data)))
        self._shuffles = set(reshuffling_stages(fit.validation_data))
        self.shares_shuffle = not self._shuffles.isdisjoint(reshuffling_stages(pipeline_of(epochs)))
        self._calls: list[Call] = []
        self._python = {
            name: PythonInput(name, data, self._calls)
            for name, data in ((_TRAINING, epochs.given), (_VALIDATION, fit.validation_data))
            if isinstance(data, _PYTHON_DATA)
        }
        if self.is_python:
            self._python[_TRAINING].follow(epochs.data_adapter)
            self.position.may_skip_preprocessing = False
        self._validation: ValidationPasses | None = None
        self._of_loader = python_objects.loader_generators(epochs.given)
        self._generators_at_opening: dict[str, Any] = {}
        self._final_state: dict[str, Any] | None = None
        _tracked[epochs] = weakref.ref(self)

    def close(self) -> None:
        """Releases the iterators when the call has ended."""
        self._final_state = self.state()
        self._fit, self._python, self._validation, self._shuffles = None, {}, None, set()

    def step_begins(self) -> None:
        """Notes the global random state at the start of a pass over a dataset that calls Python functions."""
        if not self.position.num_batches and not self.is_python and self.position.description.is_opaque:
            self._generators_at_opening = python_objects.generator_states(self._generators())

    def _generators(self) -> dict[str, Any]:
        return python_objects.global_generators() | self._of_loader

    @contextlib.contextmanager
    def reopening(self) -> Iterator[None]:
        """Lets such a dataset draw the numbers of an interrupted pass again. Generators that it does not use stay."""
        saved = self._generators_at_opening
        generators = {name: one for name, one in self._generators().items() if name in saved}
        restored = python_objects.generator_states(generators)
        for name, generator in generators.items():
            python_objects.set_generator_state(generator, saved[name])
        yield
        for name, state in python_objects.generator_states(generators).items():
            if state == saved[name]:
                python_objects.set_generator_state(generators[name], restored[name])

    def validation_reader(self, reader: Reader, data: object) -> Reader:
        """Wraps the reader of the validation data. Arrays are not shuffled, so they have no state."""
        if not isinstance(data, _PYTHON_DATA + _DATASETS):
            return reader
        python = self._python.get(_VALIDATION)
        self._calls.append(Call(_VALIDATION, _SET_UP, {} if python is None else python.generator_states()))

        def attach(epochs: Epochs) -> ValidationPasses:
            if python is not None:
                python.follow(epochs.data_adapter)
            self._warn_of_repetition(epochs)
            self._validation = ValidationPasses(epochs, pipeline_of(epochs), self.position)
            return self._validation

        return _ValidationReader(reader, attach)

    def _warn_of_repetition(self, validation: Epochs) -> None:
        """Reports a shared shuffle that one pass reopens while it reads ahead of the other."""
        assert self._fit is not None
        pairs = itertools.permutations([self._fit.epochs, validation])
        if not self.position.order.takes_seed and any(
            one.steps_per_epoch and repeats_shared_shuffle(one.given, other.given) for one, other in pairs
        ):
            logging.warning(
                "The training and validation data share a `shuffle` that is followed by `repeat`, so their order "
                "depends on how far TensorFlow reads ahead, and a resumed run may differ from an uninterrupted one. "
                "Pass reshuffle_each_iteration=False to that `shuffle`, and shuffle the training data after the split."
            )

    def validation_passes(self) -> list[list[int]]:
        """Returns the passes over validation data that reshuffles."""
        return self._validation.state()["passes"] if self._validation and self._shuffles else []

    def load_validation_passes(self, passes: Sequence[list[int]]) -> None:
        """Takes the place of `load` for a finished call whose final state is missing."""
        if passes and self._fit is not None and self._shuffles:
            self._fit.set_up_validation()
            self._load_validation({"passes": passes, "variables": {}})

    def state(self) -> dict[str, Any]:
        """Returns what is saved in addition to the `position`, as plain data."""
        if self._final_state is not None:
            return self._final_state
        with contextlib.ExitStack() as stack:
            for source in self._python.values():
                stack.enter_context(source.paused())
            python = {name: source.state() for name, source in self._python.items()}
            calls = [
                dict(vars(call))
                for call in self._calls
                if call.action == _SET_UP or self._python[call.source].needs(call)
            ]
        validation = None if self._validation is None else self._validation.state()
        return {
            "calls": calls,
            "python": python,
            "validation": validation,
            "generators_at_opening": self._generators_at_opening,
            "loader": python_objects.generator_states(self._of_loader),
        }

    def load(self, state: Mapping[str, Any] | None, resumed: ResumedInput | None) -> None:
        """Brings the inputs to a saved state, except that the `position` replays its own passes.

        Args:
            state: The result of `state`, or None if the checkpoint has none.
            resumed: Where training continues, or None if the call had finished.
        """
        assert self._fit is not None
        if state is None:
            if self.shares_shuffle:
                logging.warning(
                    "The training and validation data share a `shuffle`, and this checkpoint does not record the "
                    "passes of validation. The resumed run reads other examples than an uninterrupted one."
                )
            return
        self._generators_at_opening = state["generators_at_opening"]
        for name in self._of_loader.keys() & state.get("loader", {}):
            python_objects.set_generator_state(self._of_loader[name], state["loader"][name])
        sources = {name: source for name, source in self._python.items() if name in state["python"]}
        has_validation = isinstance(self._fit.validation_data, _PYTHON_DATA + _DATASETS)
        calls = [Call(**call) for call in state["calls"]]
        calls = [one for one in calls if (has_validation if one.action == _SET_UP else one.source in sources)]
        for name, source in sources.items():
            source.begin_replay(
                state["python"][name], calls, _num_used(resumed) if name == _TRAINING else None
            )
        self._repeat(
            [call for call in calls if call.action == _SET_UP or sources[call.source].is_repeated(call)]
        )
        self._calls[:] = calls
        for name, source in sources.items():
            is_within_epoch = name == _TRAINING and resumed is not None and resumed.first_step > 0
            if not source.end_replay(state["python"][name], is_within_epoch=is_within_epoch):
                logging.warning(
                    "The %s data yields other batches than before the restart, so the resumed run is not exact. Either "
                    "the data has changed, or it is not reproducible: it uses an unseeded random generator, or draws "
                    "random numbers on several threads.",
                    name,
                )
            source.set_generator_states(state["python"][name]["generators"])
        self._load_validation(state["validation"])

    def has_lost_place(self, state: Mapping[str, Any] | None) -> bool:
        """Returns, after `load`, whether the rest of the interrupted pass may skip or repeat examples."""
        saved = state["python"].get(_TRAINING) if state else None
        return self.is_python and saved is not None and self._python[_TRAINING].has_lost_place(saved)

    def _load_validation(self, state: Mapping[str, Any] | None) -> None:
        if self._validation is not None and state is not None:
            self._validation.load(state)
            self.position.between_passes = self._validation.replay

    def _repeat(self, calls: list[Call]) -> None:
        assert self._fit is not None
        progress, done = Progress(sum(call.count for call in calls)), 0
        for call in calls:
            if call.action != _SET_UP:
                for _ in self._python[call.source].repeat(call):
                    done += 1
                    progress.report(done)
                continue
            if _VALIDATION in self._python:
                self._python[_VALIDATION].set_generator_states(call.generators)
            self._fit.set_up_validation()


class _ValidationReader(WrappingReader):
    """Reads like another reader, and counts the passes."""

    _passes: ValidationPasses

    def __init__(self, inner: Reader, attach: Callable[[Epochs], ValidationPasses]) -> None:
        super().__init__(inner)
        self._attach = attach

    def attach(self, epochs: Epochs) -> None:
        self.inner.attach(epochs)
        self._passes = self._attach(epochs)

    def passes(self, epochs: Epochs) -> Iterable[Any]:
        return self._passes

    def executions(self, epochs: Epochs) -> Iterator[Execution]:
        return self._passes.counted(self.inner.executions(epochs))


def track_validation(reader: Reader, data: object) -> Reader:
    """Wraps the reader of the validation data of a `fit` that has a `FitInput`."""
    fit = compat.RunningFit.current() if _tracked else None
    reference = None if fit is None else _tracked.get(fit.epochs)
    owner = None if reference is None else reference()
    return reader if owner is None else owner.validation_reader(reader, data)


def pipeline_of(epochs: Epochs) -> Any:
    """Returns the user's dataset, or else the one that Keras has created."""
    if not isinstance(epochs.given, _DATASETS):
        return compat.undistributed(epochs.dataset)
    other = position_of(epochs.given)
    return epochs.given if other is None else other.plain


def _num_used(resumed: ResumedInput | None) -> int | None:
    """Returns how many of the first batches of the interrupted pass were trained on; None if none continues."""
    if resumed is None or not resumed.within or not resumed.state.num_batches:
        return None
    leases = resumed.state.leases
    return resumed.state.num_batches if leases is None else input_changes.num_leading_batches(leases)
