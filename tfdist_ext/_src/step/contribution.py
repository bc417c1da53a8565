"""What one part of a batch contributes to a step, with the rule by which each value is combined."""

from __future__ import annotations

import dataclasses
import functools
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.step import rules
from tfdist_ext._src.step.capture import Application, Path, as_if_assigned
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.step.rules import Rule


class Update(NamedTuple):
    """A variable that a step assigns."""

    variable: keras.Variable | tf.Variable
    rule: Rule


@dataclasses.dataclass(frozen=True)
class Logged:
    """A tensor among the logs that is not a metric's result.

    Attributes:
        index: Its position among these tensors.
        rule: How it is combined.
        dtype: Its dtype.
        is_analyzed: Whether the analysis or a declaration gave the rule.
    """

    index: int
    rule: Rule
    dtype: tf.DType
    is_analyzed: bool


@dataclasses.dataclass(frozen=True)
class _Result:
    metric: keras.Metric
    path: Path


@dataclasses.dataclass(frozen=True)
class Logs:
    """The logs of a step without their tensors.

    Attributes:
        structure: What the step returned, with a description in place of each tensor.
        values: The tensors that are combined.
    """

    structure: Any
    values: Sequence[Logged]

    def resolve(self, combined: Sequence[tf.Tensor], new_values: Sequence[tuple[Any, tf.Tensor]]) -> Any:
        """Returns the logs of the whole batch, given each of `values` and what the step will assign."""
        results: dict[int, Any] = {}

        def resolve(leaf: Any) -> Any:
            if isinstance(leaf, Logged):
                return tf.cast(combined[leaf.index], leaf.dtype)
            if not isinstance(leaf, _Result):
                return leaf
            if id(leaf.metric) not in results:
                results[id(leaf.metric)] = leaf.metric.result()
            result = functools.reduce(operator.getitem, leaf.path, results[id(leaf.metric)])
            # A metric may return its variable, which shows the new value only here.
            return tf.convert_to_tensor(result) if isinstance(result, keras.Variable) else result

        with as_if_assigned(new_values):
            return tf.nest.map_structure(resolve, self.structure)


@dataclasses.dataclass(frozen=True)
class Contribution:
    """The result of a capture.

    Attributes:
        applications: The calls of optimizers.
        updates: The assigned variables.
        new_values: The value of each.
        logs: The logs.
        logged: The tensor of each of `logs.values`.
    """

    applications: Sequence[Application]
    updates: Sequence[Update]
    new_values: Sequence[tf.Tensor]
    logs: Logs
    logged: Sequence[tf.Tensor]

    @classmethod
    def of(cls, replica: ReplicaState, logs: Any = None) -> Contribution:
        """Collects what a replica has captured, given what its step returned."""
        capture, verdict, noted = replica.capture, replica.verdict, replica.recording.rules
        is_push = replica.pulled is not None
        new_values = [tf.convert_to_tensor(capture.state_mapping[key]) for key in capture.assigned]
        updates = [
            Update(variable, noted.get(key) or rules.rule_of_update(variable, value, verdict, is_push))
            for (key, variable), value in zip(capture.assigned.items(), new_values, strict=True)
        ]
        logged: list[tf.Tensor] = []
        values: list[Logged] = []

        def describe(leaf: Any) -> Any:
            if not tf.is_tensor(leaf):
                return leaf
            if id(leaf) in capture.results:
                return _Result(*capture.results[id(leaf)])
            index, tensor = len(logged), tf.convert_to_tensor(leaf)
            rule, is_analyzed = (
                rules.rule_of_log(index, tensor, verdict),
                verdict.kind_of_log(index) is not None,
            )
            logged.append(tensor)
            values.append(Logged(index, rule, tensor.dtype, is_analyzed))
            return values[-1]

        return cls(
            capture.applications,
            updates,
            new_values,
            Logs(tf.nest.map_structure(describe, logs), values),
            logged,
        )
