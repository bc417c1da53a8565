"""Sums gradients that are rounded to 16 bits for transfer.

A dense gradient is rounded on each worker, added in float32, and rounded once more. Sparse rows are rounded once.
Every worker uses the rounded values, its own included, so all workers get the same bits.

bfloat16 has the range of float32. For float16, the workers first sum the largest magnitude of each gradient, and divide
the gradient by a power of two that puts this bound just below 2**15. Finite gradients then cannot overflow, whatever
the loss scale, and non-finite ones stay non-finite for `LossScaleOptimizer` to see.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext.collectives import local
from tfdist_ext.collectives.host_ops import HostCollectives

_FLOAT32_EXPONENT_MASK = 0x7F800000


class RoundedSums:
    """Sums over workers in which gradients are transferred in 16 bits and everything else exactly.

    Runs on: every worker.

    Args:
        host: The collectives of the group.
        dtype: `tf.bfloat16` or `tf.float16`.

    Attributes:
        can_overlap: Whether `begin_sum` is available. float16 needs an exchange of scales first.
    """

    def __init__(self, host: HostCollectives, dtype: tf.DType):
        self._host, self._dtype = host, dtype
        self.can_overlap = dtype == tf.bfloat16
        self.after_earlier_collectives = host.after_earlier_collectives

    def sum_step(self, per_replica: Sequence[Sequence[Any]], name: str, num_gradients: int) -> list[Any]:
        """Sums what one training step computed.

        Args:
            per_replica: For each value, the local replicas' tensors or `tf.IndexedSlices`.
            name: Name for messages.
            num_gradients: How many of the leading values are gradients.

        Returns:
            The sums in their original dtypes; sparse ones have unique indices.
        """
        name = self._labelled(name)
        sums = [local.sum_replicas(values) for values in per_replica]
        sparse = {
            i: local.sum_duplicate_rows(v) for i, v in enumerate(sums) if isinstance(v, tf.IndexedSlices)
        }
        values = [sparse[i].values if i in sparse else tf.convert_to_tensor(v) for i, v in enumerate(sums)]
        dtypes = [value.dtype for value in values]
        rounded = [i for i in range(num_gradients) if _is_wide(values[i])]
        units = {}
        if rounded and self._dtype == tf.float16:
            units = dict(zip(rounded, self._agree_on_units([values[i] for i in rounded], name), strict=True))
        for i in rounded:
            values[i] = self._round(values[i] * (1 / units[i]) if units else values[i])

        def restore(i: int, received: tf.Tensor) -> tf.Tensor:
            received = tf.cast(received, dtypes[i])
            return received * units[i] if i in units else received

        dense = [i for i in range(len(values)) if i not in sparse]
        totals = self._host.sum([values[i] for i in dense], name, counts_step=not units) if dense else []
        for i, total in zip(dense, totals, strict=True):
            sums[i] = restore(i, total)
        own = [tf.IndexedSlices(values[i], rows.indices, rows.dense_shape) for i, rows in sparse.items()]
        for i, rows in zip(sparse, self._host.gather_rows(own, f"{name}/rows"), strict=True):
            restored = tf.IndexedSlices(restore(i, rows.values), rows.indices, rows.dense_shape)
            sums[i] = local.sum_duplicate_rows(restored)
        return sums

    def plan(self, tensors: Sequence[tf.Tensor]) -> list[list[int]]:
        """See `HostCollectives.plan`."""
        return self._host.plan(tensors)

    def begin_sum(self, tensors: Sequence[tf.Tensor], name: str, begins_step: bool) -> tf.Tensor:
        """Rounds one bucket of gradients and starts its sum; see `HostCollectives.begin_sum`."""
        return self._host.begin_sum([self._round(t) for t in tensors], self._labelled(name), begins_step)

    def finish_sum(self, handle: tf.Tensor, specs: Sequence[tf.TensorSpec]) -> list[tf.Tensor]:
        """Waits for the result of `begin_sum`, and returns it in the dtypes of `specs`."""
        sent = [tf.TensorSpec(spec.shape, self._dtype) if _is_wide(spec) else spec for spec in specs]
        totals = self._host.finish_sum(handle, sent)
        return [tf.cast(total, spec.dtype) for total, spec in zip(totals, specs, strict=True)]

    def _labelled(self, name: str) -> str:
        # Names are compared across workers, so a mismatch raises an error that shows the argument.
        return f"{name} with transfer_dtype={self._dtype.name}"

    def _round(self, gradient: tf.Tensor) -> tf.Tensor:
        return tf.cast(gradient, self._dtype) if _is_wide(gradient) else gradient

    def _agree_on_units(self, gradients: Sequence[tf.Tensor], name: str) -> list[tf.Tensor]:
        """Returns the power of two by which all workers divide each gradient."""
        largest = [tf.cast(tf.maximum(tf.reduce_max(g), -tf.reduce_min(g)), tf.float32) for g in gradients]
        # The maximum of an empty tensor is minus infinity.
        (bounds,) = self._host.sum([tf.maximum(tf.stack(largest), 0.0)], f"{name}/scales", counts_step=True)
        # Unlike a logarithm, the mask gives the same result on every CPU. It turns NaN into infinity.
        exponents = tf.bitwise.bitwise_and(tf.bitcast(bounds, tf.int32), _FLOAT32_EXPONENT_MASK)
        units = tf.clip_by_value(tf.bitcast(exponents, tf.float32), 2.0**-110, 2.0**127) * 2.0**-14
        return [tf.cast(unit, g.dtype) for unit, g in zip(tf.unstack(units), gradients, strict=True)]


def _is_wide(value: tf.Tensor | tf.TensorSpec) -> bool:
    return value.dtype in (tf.float32, tf.float64)
