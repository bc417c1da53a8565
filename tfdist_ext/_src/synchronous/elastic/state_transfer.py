"""Copies the training state from the leader to the workers that join."""

from __future__ import annotations

import dataclasses
import inspect
import json
from collections.abc import Callable, Mapping
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.state import outside_state, random_streams
from tfdist_ext._src.checkpoint.state.callback_attributes import (
    VARIABLES,
    is_of_model,
    is_path,
    of_others,
    why_no_state,
)
from tfdist_ext._src.checkpoint.state.callback_states import CallbackStates
from tfdist_ext._src.checkpoint.state.held_variables import held_variables
from tfdist_ext._src.checkpoint.state.python_objects import is_own
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.cluster.checks import preflight, program
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.data import file_samples
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.step.keras.draws import counters
from tfdist_ext._src.synchronous.consistency import values
from tfdist_ext._src.synchronous.consistency.model_state import ModelState
from tfdist_ext._src.synchronous.elastic import file_transfer
from tfdist_ext._src.synchronous.elastic.dataset import Pass
from tfdist_ext._src.synchronous.elastic.step_identity import StepIdentity, mismatch


def variables_of(model: keras.Model, objects: Mapping[str, object] | None = None) -> dict[str, tf.Variable]:
    """Returns the numeric variables that all workers share, by a name that is the same in every process."""
    found = held_variables(model, {**(objects or {}), **random_streams.generators()})
    stored = {
        name: compat.stored(one) if isinstance(one, keras.Variable) else one for name, one in found.items()
    }
    return {
        name: one
        for name, one in stored.items()
        if isinstance(one, tf.Variable) and one.dtype != tf.string and not fingerprints.is_excluded(one)
    }


@dataclasses.dataclass(frozen=True, kw_only=True)
class StateTransfer:
    """The state of a `fit` just before a step.

    Attributes:
        model: The model that trains.
        earlier_models: The models of earlier loops that still exist, by the number of their first loop.
        batches: The input, at the step.
        step: Returns the identity of the step.
        callbacks: The state of the callbacks.
        checkpointed: The state of the checkpoint callback, if there is one.
        before_loading: Brings a new member's callbacks to the step.
        has_missed_weights: See `ElasticJob`.
        sends_files: Whether new members get the model files of the callbacks. The same on all workers.
    """

    model: keras.Model
    earlier_models: Mapping[int, keras.Model]
    batches: Pass
    step: Callable[[], StepIdentity]
    callbacks: CallbackStates
    checkpointed: TrainingState | None
    before_loading: Callable[[], None]
    has_missed_weights: bool
    sends_files: bool

    def check(self) -> None:
        """See `Transfer`."""
        self.batches.fingerprint()

    def send(self, group: ProcessGroup) -> None:
        """See `Transfer`."""
        variables = self._variables()
        is_complete = all(piece.captured for piece in self.callbacks.pieces())
        python = {
            "sources": json.dumps([program.local_modules(), self.batches.sample_files()]),
            "batch": self.batches.fingerprint(),
            "step": self.step().fingerprint,
            "variables": {name: _describe(variable) for name, variable in variables.items()},
            "settings": {
                key: item.summary
                for key, item in ModelState(self.model, with_optimizers=True).settings().items()
            },
            "callbacks": self.callbacks.state(),
            "unsent": {} if is_complete else self._unsent_attributes(),
            # Python input may be reading ahead with the same generators.
            "random": None if self.batches.calls_python else random_streams.state_of_process(),
            "draws": counters.of_model(self.model).state(),
            "checkpointed": self.checkpointed and (self.checkpointed.step, self.checkpointed.objects_state()),
        }
        group.all_gather_bytes(plain_data.dumps(python, "training state"), name="elastic/state")
        for variable in variables.values():
            values.broadcast(variable, group)
        if self.sends_files:
            file_transfer.send(self.callbacks, group)

    def receive(self, group: ProcessGroup) -> None:
        """See `Transfer`.

        Raises:
            ConfigurationMismatchError: This worker has another module, model, step, input or callback than the leader.
        """
        python = plain_data.loads(group.all_gather_bytes(b"", name="elastic/state")[0])
        modules, files = json.loads(python["sources"])
        records = task_comparison.records_of(group)
        pair = [records[0], records[group.rank]]
        preflight.check_modules(pair, [modules, program.local_modules()])
        file_samples.require_same(pair, [files, self.batches.sample_files()])
        if python["batch"] != self.batches.fingerprint():
            raise mismatch(
                group,
                "input",
                "a different batch for this step",
                "Make the input pipeline and its tables deterministic",
            )
        self.before_loading()
        # A different model has a different step too, but the error should name the variable or setting.
        is_same_step = python["step"] in (None, self.step().fingerprint)
        variables = self._variables()
        for name, description in python["variables"].items():
            if name.startswith("step/") and not is_same_step:
                break
            own = variables.get(name)
            if own is None and name.startswith("loop "):
                # An optimizer that is built by its first step has no slots in a loop that was skipped.
                own = tf.Variable(tf.zeros(description[1], description[0]))
            if own is None or _describe(own) != description:
                raise mismatch(
                    group, "model_variables", f"no variable `{name}` of {description}", _SAME_MODEL
                )
            values.broadcast(own, group)
        for key, item in ModelState(self.model, with_optimizers=True).settings().items():
            if python["settings"].get(key, item.summary) != item.summary:
                raise mismatch(group, "model_settings", f"another value for {item.label}", _SAME_MODEL)
        self.step().require_equal(python["step"], group, self.has_missed_weights)
        if self.sends_files:
            file_transfer.receive(self.callbacks, group)
        for note in self.callbacks.load(python["callbacks"]):
            logging.info("Joined with the state of %s, but %s.", group.task_names[0], note)
        unsent = self._unsent_attributes() if python["unsent"] else {}
        for name, fingerprint in python["unsent"].items():
            if fingerprint is None or unsent.get(name) != fingerprint:
                raise mismatch(
                    group,
                    "callbacks",
                    f"no way to receive the current value of `{name}`",
                    "Give that callback the methods `state_dict` and `load_state_dict`",
                )
        counters.of_model(self.model).load(python["draws"])
        if python["random"] is not None:
            random_streams.restore_process(python["random"])
        if self.checkpointed is not None and python["checkpointed"] is not None:
            self.checkpointed.step, objects = python["checkpointed"]
            self.checkpointed.load_objects_state(objects)

    def _unsent_attributes(self) -> dict[str, str | None]:
        """Returns a fingerprint of each callback attribute that cannot be sent, or None if it has none."""
        found: dict[str, str | None] = {}
        for callback in self.callbacks.given:
            if not is_own(type(callback)) or self.callbacks.has_state_dict(callback):
                continue
            for name, value in vars(callback).items():
                if (
                    of_others(callback, name)
                    or is_of_model(value, self.model)
                    or _is_sent(callback, name, value)
                ):
                    continue
                sample = value.__name__ if inspect.isroutine(value) else outside_state.fingerprint(value)
                key = f"{type(callback).__name__}.{name}"
                earlier = found.get(key, "")  # Of another callback of this class.
                if sample is not None:
                    found[key] = None if earlier is None or type(sample) is object else earlier + repr(sample)
        return found

    def _variables(self) -> dict[str, tf.Variable]:
        objects = None if self.checkpointed is None else self.checkpointed.variable_objects()
        variables = variables_of(self.model, objects)
        known = set(map(id, variables.values()))
        for number, model in self.earlier_models.items():
            if model is not self.model:
                found = variables_of(model).items()
                variables |= {f"loop {number}/{name}": one for name, one in found if id(one) not in known}
        if self.step().fingerprint is not None:
            # Variables that only a closure or a module refers to.
            known = set(map(id, variables.values()))
            variables |= {
                f"step/{n}": one for n, one in enumerate(self.step().variables) if id(one) not in known
            }
        return variables


_SAME_MODEL = (
    "Build the model from the same code and arguments, and keep settings that callbacks change in variables"
)


def _is_sent(callback: keras.callbacks.Callback, name: str, value: object) -> bool:
    """Returns whether an attribute is part of the callback's state. A path belongs to each worker."""
    try:
        plain_data.encode(value)
    except TypeError:
        return False
    return is_path(value) or not (isinstance(value, VARIABLES) or why_no_state(callback, name, value))


def _describe(variable: tf.Variable) -> list[Any]:
    return [variable.dtype.name, values.shape_of(variable)]
