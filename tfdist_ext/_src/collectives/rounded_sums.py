"""Sums gradients that are rounded to 16 bits for transfer.

A dense gradient is rounded on each worker, added in float32, and rounded once more. The sum of the workers of one host
is also rounded before it crosses the network. Sparse rows are rounded once. Every worker uses the rounded values, its
own included, so all workers get the same bits.

bfloat16 has the range of float32. For float16, the workers first sum the largest magnitude of each gradient, and divide
the gradient by a power of two that puts this bound just below 2**15. Finite gradients then cannot overflow, whatever
the loss scale, and non-finite ones stay non-finite for `LossScaleOptimizer` to see.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.collectives import local
from tfdist_ext._src.collectives.host_ops import HostCollectives

_FLOAT32_EXPONENT_MASK = 0x7F800000


@dataclasses.dataclass(frozen=True)
class Encoded:
    """Gradients in the form in which they are sent.

    Attributes:
        values: What is sent.
        name: The name of the collective.
        dtypes: The original dtype of each value that was rounded, by position.
        units: What each was divided by first, if anything.
    """

    values: Sequence[tf.Tensor]
    name: str
    dtypes: Mapping[int, tf.DType] = dataclasses.field(default_factory=dict)
    units: Mapping[int, tf.Tensor] = dataclasses.field(default_factory=dict)

    def restore(self, index: int, received: tf.Tensor) -> tf.Tensor:
        """Converts a sum of one of the values, or a part of that sum, to the gradient's dtype and scale."""
        received = tf.cast(received, self.dtypes.get(index, received.dtype))
        return received * self.units[index] if index in self.units else received

    def restored(self, received: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Like `restore`, for all values."""
        return [self.restore(*pair) for pair in enumerate(received)]


class RoundedSums:
    """Sums over workers in which gradients are transferred in 16 bits and everything else exactly.

    Runs on: every worker.

    Args:
        host: The collectives of the group.
        dtype: `tf.bfloat16` or `tf.float16`.

    Attributes:
        can_overlap: Whether `encode` needs no communication. float16 needs an exchange of scales.
    """

    def __init__(self, host: HostCollectives, dtype: tf.DType):
        self.host, self._dtype = host, dtype
        host.transfer_dtype = dtype.name
        self.can_overlap = dtype == tf.bfloat16

    def encode(self, gradients: Sequence[tf.Tensor], name: str, counts_step: bool = False) -> Encoded:
        """Rounds the gradients that have more than 16 bits.

        Args:
            gradients: This worker's dense gradients, or the values of sparse ones.
            name: Name for messages.
            counts_step: Whether the exchange of scales, if there is one, counts a step; see `HostCollectives.sum`.
        """
        # Names are compared across workers, so a mismatch raises an error that shows the argument.
        name = f"{name} with transfer_dtype={self._dtype.name}"
        wide = {i: g for i, g in enumerate(gradients) if g.dtype in (tf.float32, tf.float64)}
        units = {}
        if wide and self._dtype == tf.float16:
            units = dict(zip(wide, self._agree_on_units(list(wide.values()), name, counts_step), strict=True))
        values = list(gradients)
        for i, gradient in wide.items():
            values[i] = tf.cast(gradient * (1 / units[i]) if units else gradient, self._dtype)
        return Encoded(values, name, {i: gradient.dtype for i, gradient in wide.items()}, units)

    def sum_step(
        self, per_replica: Sequence[Sequence[Any]], name: str, num_gradients: int, counts_step: bool = True
    ) -> list[Any]:
        """Sums what one step computed.

        Args:
            per_replica: For each value, the local replicas' tensors or `tf.IndexedSlices`.
            name: Name for messages.
            num_gradients: How many of the leading values are gradients.
            counts_step: See `HostCollectives.sum`.

        Returns:
            The sums in their original dtypes; sparse ones have unique indices.
        """
        sums = [local.sum_replicas(values) for values in per_replica]
        sparse = {
            i: local.sum_duplicate_rows(v) for i, v in enumerate(sums) if isinstance(v, tf.IndexedSlices)
        }
        values = [sparse[i].values if i in sparse else tf.convert_to_tensor(v) for i, v in enumerate(sums)]
        sent = self.encode(values[:num_gradients], name, counts_step)
        values[:num_gradients] = sent.values
        dense = [i for i in range(len(values)) if i not in sparse]
        counts_step &= not sent.units
        totals = self.host.sum([values[i] for i in dense], sent.name, counts_step) if dense else []
        for i, total in zip(dense, totals, strict=True):
            sums[i] = sent.restore(i, total)
        own = [tf.IndexedSlices(values[i], rows.indices, rows.dense_shape) for i, rows in sparse.items()]
        for i, rows in zip(sparse, self.host.gather_rows(own, f"{sent.name}/rows"), strict=True):
            restored = tf.IndexedSlices(sent.restore(i, rows.values), rows.indices, rows.dense_shape)
            sums[i] = local.sum_rows_in_order(restored)
        return sums

    def _agree_on_units(
        self, gradients: Sequence[tf.Tensor], name: str, counts_step: bool
    ) -> list[tf.Tensor]:
        """Returns the power of two by which all workers divide each gradient."""
        largest = [tf.cast(tf.maximum(tf.reduce_max(g), -tf.reduce_min(g)), tf.float32) for g in gradients]
        # The maximum of an empty tensor is minus infinity.
        (bounds,) = self.host.sum([tf.maximum(tf.stack(largest), 0.0)], f"{name}/scales", counts_step)
        # Unlike a logarithm, the mask gives the same result on every CPU. It turns NaN into infinity.
        exponents = tf.bitwise.bitwise_and(tf.bitcast(bounds, tf.int32), _FLOAT32_EXPONENT_MASK)
        units = tf.clip_by_value(tf.bitcast(exponents, tf.float32), 2.0**-110, 2.0**127) * 2.0**-14
        return [tf.cast(unit, g.dtype) for unit, g in zip(tf.unstack(units), gradients, strict=True)]
