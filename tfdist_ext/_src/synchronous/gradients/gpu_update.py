"""Runs the optimizer on a GPU: as one XLA program if the step is compiled, and with the same bits on all replicas."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives import device_rows, local
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step.keras import known_code, optimizers
from tfdist_ext._src.synchronous import local_devices
from tfdist_ext._src.synchronous.steps import xla

# XLA compiles a program for each combination of sizes, so sparse gradients are padded to few.
_NUM_ROWS = [*(4**power for power in range(5, 16)), 2**31 - 1]
# The positions of the rows and of their indices among the inputs of operations that add with atomics.
_ATOMIC_SUMS = {"UnsortedSegmentSum": (0, 1), "ResourceScatterAdd": (2, 1), "ResourceScatterSub": (2, 1)}


def apply(
    optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Sequence[Any], method: str
) -> None:
    """Like `optimizers.apply`, to which it leaves everything on CPUs."""
    run = functools.partial(optimizers.apply, optimizer, variables=variables, method=method)
    if not local_devices.num_gpus_among(tf.distribute.get_strategy().extended.worker_devices):
        return run(gradients)
    sparse = [gradient for gradient in gradients if isinstance(gradient, tf.IndexedSlices)]
    if not all(sparse_gradients.is_distinct(gradient.indices) for gradient in sparse):
        with _adding_rows_in_order():
            return run(gradients)
    if not xla.compiles_commit() or (sparse and not _ignores_padding(optimizer, variables)):
        return run(gradients)
    padded = list(map(_padded, gradients, variables))
    xla.compiled_commit(lambda: run(padded), lambda: run(gradients))


def _ignores_padding(optimizer: keras.Optimizer, variables: Sequence[Any]) -> bool:
    """Returns whether rows of zeros past the end of a table are known to have no effect."""
    methods = [
        method
        for one in (optimizer, *compat.innermost_optimizers(optimizer))
        for method in (type(one).apply, type(one).apply_gradients, type(one).update_step)
    ]
    has_own_loop = any(map(compat.overrides_update_loop, compat.innermost_optimizers(optimizer)))
    has_keys = any(storage_of(variable).has_keys for variable in variables)
    return all(map(known_code.is_known, methods)) and not has_own_loop and not has_keys


def _padded(gradient: Any, variable: Any) -> Any:
    """Appends zeros at an index past the end of the table, where XLA drops writes."""
    if not isinstance(gradient, tf.IndexedSlices):
        return gradient
    count, num_rows = tf.size(gradient.indices), variable.shape[0]
    sizes = sorted({*_NUM_ROWS, min(num_rows, _NUM_ROWS[-1])})
    padding = [0, device_rows.round_up(count, sizes)[0] - count]
    values = tf.pad(gradient.values, [padding, *[[0, 0]] * (len(variable.shape) - 1)])
    # `Pad` has no GPU kernel for int64.
    past_the_end = tf.fill(padding[1:], tf.constant(num_rows, tf.int64))
    rows = tf.concat([tf.cast(gradient.indices, tf.int64), past_the_end], 0)
    return tf.IndexedSlices(
        values, sparse_gradients.distinct(rows), tf.constant(tuple(variable.shape), tf.int64)
    )


@contextlib.contextmanager
def _adding_rows_in_order() -> Iterator[None]:
    """Sums repeated rows ahead of each traced operation that would add them with atomics, in any order."""

    def rewire(op: tf.Operation) -> None:
        positions = _ATOMIC_SUMS[op.type]
        rows, indices = (op.inputs[position] for position in positions)
        if indices.shape.rank == 1 and rows.shape.rank != 0 and rows.dtype.is_floating:
            total = local.sum_rows_in_order(tf.IndexedSlices(rows, indices))
            for position, tensor in zip(positions, (total.values, total.indices), strict=True):
                compat.replace_input(op, position, tensor)

    with compat.watching_new_operations(_ATOMIC_SUMS, rewire):
        yield
