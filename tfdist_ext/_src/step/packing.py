"""Brings a replica's contribution into a form that an all-reduce can add, and reads the sum."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence
from typing import Any, TypeVar

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.contribution import Contribution, Logs, Update
from tfdist_ext._src.step.plan import Communicates
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.step.rules import Rule
from tfdist_ext._src.step.weighting import Value

_T = TypeVar("_T")

DIFFERENT_EXAMPLES = (
    "The workers read different examples, but each must read the same batches to compute its part."
)
DIFFERENT_SIZES = (
    "The workers read batches of different sizes, but each must read the same ones to compute its part."
)


@dataclasses.dataclass(frozen=True)
class Packing:
    """The meaning of packed values: gradients, updates, logs, and last the counts.

    These are `[rows, digest, 1]` for `check_rows`, and 1 if the replica has skipped the branch that applies gradients.

    Attributes:
        application: The call of the optimizer, or None.
        updates: The assigned variables.
        logs: The logs.
        specs: The type of each value.
        is_conditional: Whether the optimizer is called in a branch.
    """

    application: Application | None
    updates: Sequence[Update]
    logs: Logs
    specs: Sequence[tf.TypeSpec]
    is_conditional: bool = False

    @property
    def variables(self) -> list[keras.Variable]:
        """The variable of each gradient."""
        return [] if self.application is None else self.application.variables

    def divide(self, values: Sequence[_T]) -> tuple[Sequence[_T], Sequence[_T], Sequence[_T], _T]:
        """Returns the gradients, the updates, the logs and the counts."""
        start, end = len(self.variables), len(self.variables) + len(self.updates)
        return values[:start], values[start:end], values[end:-1], values[-1]

    def zeros(self, num_rows: tf.Tensor) -> list[Value]:
        """Returns the values of a replica without rows: zeros, and sparse gradients of no row."""
        if not all(isinstance(s, tf.IndexedSlicesSpec) or s.shape.is_fully_defined() for s in self.specs):
            raise Communicates
        # From a tensor that is 0 here: constants would be folded into several copies of the size of the model.
        shapes = itertools.chain((variable.shape for variable in self.variables), itertools.repeat(None))
        return [
            compat.no_rows(spec, shape)
            if isinstance(spec, tf.IndexedSlicesSpec)
            else tf.fill(spec.shape, tf.cast(num_rows, spec.dtype))
            for spec, shape in zip(self.specs, shapes, strict=False)
        ]


def pack(
    replica: ReplicaState, contribution: Contribution, is_first: tf.Tensor, digest: tf.Tensor
) -> tuple[list[Value], Packing]:
    """Returns the values to sum over the replicas, and their meaning.

    Args:
        replica: The replica.
        contribution: What it computed, with at most one application.
        is_first: Scalar bool, whether this is the first replica that has rows.
        digest: Scalar int64, the digest of the global batch as this worker knows it.
    """
    application = next(iter(contribution.applications), None)
    values = [] if application is None else list(application.gradients)
    values += summable_updates(replica, contribution, is_first)
    for log, value in zip(contribution.logs.values, contribution.logged, strict=True):
        if log.rule is Rule.MEAN:
            value *= tf.cast(replica.share, value.dtype)
        values.append(_of_first(is_first, value) if log.rule is Rule.FIRST else _widened(value))
    condition = None if application is None else application.condition
    skipped = [] if condition is None else [tf.cast(~condition, tf.int64)]
    values.append(counts_beside(values, replica, digest, *skipped))
    values = [value if isinstance(value, tf.IndexedSlices) else _masked(replica, value) for value in values]
    specs = list(map(tf.type_spec_from_value, values))
    call = application and application.without_tensors()
    return values, Packing(call, contribution.updates, contribution.logs, specs, condition is not None)


def counts_beside(
    values: Sequence[Value], replica: ReplicaState, digest: tf.Tensor, *others: tf.Tensor
) -> tf.Tensor:
    """Returns a replica's term of the `counted` of `check_rows`, in a dtype that needs no message of its own."""
    has_doubles = any(isinstance(value, tf.Tensor) and value.dtype == tf.float64 for value in values)
    counts = tf.stack([replica.num_rows, digest, tf.ones([], tf.int64), *others])
    return tf.cast(counts, tf.float64 if has_doubles else tf.float32)


def summable_updates(
    replica: ReplicaState, contribution: Contribution, is_first: tf.Tensor
) -> list[tf.Tensor]:
    """Returns a value for each update, whose sum over the parts of a batch `new_values` reads."""
    values = []
    for (variable, rule), value in zip(contribution.updates, contribution.new_values, strict=True):
        if rule is Rule.MEAN:
            wide = value.dtype if value.dtype.is_complex else replica.wide_dtype
            value = tf.cast(value, wide) * tf.cast(replica.num_rows, wide)
        elif rule is Rule.SUM_OF_CHANGES:
            value = _widened(value) - _widened(replica.capture.initial_value(variable))
        values.append(_of_first(is_first, value) if rule is Rule.FIRST else _widened(value))
    return values


def new_values(
    updates: Sequence[Update], sums: Sequence[tf.Tensor], num_rows: tf.Tensor
) -> list[tuple[Any, tf.Tensor]]:
    """Returns each variable with its new value, given the sums of `summable_updates` and the global batch size."""
    values = []
    for (variable, rule), total in zip(updates, sums, strict=True):
        if rule is Rule.SUM_OF_CHANGES:
            total += _widened(tf.convert_to_tensor(compat.stored(variable)))
        elif rule is Rule.MEAN:
            total /= tf.cast(num_rows, total.dtype)
        values.append((variable, tf.cast(total, variable.dtype)))
    return values


def _widened(value: tf.Tensor) -> tf.Tensor:
    """Casts the integers and booleans that collectives cannot add to int64."""
    is_summable = value.dtype in (tf.int32, tf.int64) or value.dtype.is_floating or value.dtype.is_complex
    return value if is_summable else tf.cast(value, tf.int64)


def _of_first(is_first: tf.Tensor, value: tf.Tensor) -> tf.Tensor:
    value = _widened(value)
    return tf.where(is_first, value, tf.zeros_like(value))


def _masked(replica: ReplicaState, tensor: tf.Tensor) -> tf.Tensor:
    """Like `replica.mask`, without a pass over a large tensor that is kept."""
    if replica.has_rows is None or (tensor.shape.num_elements() or 0) < 2**16:
        return replica.mask(tensor)
    zero = tf.cast(replica.num_rows, tensor.dtype)  # See `Packing.zeros`.
    return tf.cond(replica.has_rows, lambda: tensor, lambda: tf.fill(tensor.shape, zero))


def check_rows(counted: tf.Tensor, expected: tf.Tensor, digest: tf.Tensor) -> list[tf.Operation]:
    """Returns the assertions that the replicas together computed the global batch; eagerly, runs them.

    Args:
        counted: `[rows, digests, replicas]`, float, the sums over all replicas that have rows; exact below 2**24.
        expected: Scalar int64, the rows of the global batch as this worker knows it.
        digest: Scalar int64, the digest of the global batch as this worker knows it.
    """
    counted = tf.cast(counted, tf.int64)
    # `tf.debugging.assert_equal` would add a branch, which slows the executor for the whole graph.
    same_batch = tf.raw_ops.Assert(condition=counted[1] == counted[2] * digest, data=[DIFFERENT_EXAMPLES])
    all_rows = tf.raw_ops.Assert(condition=counted[0] == expected, data=[DIFFERENT_SIZES])
    return [] if tf.executing_eagerly() else [same_batch, all_rows]
