"""Combines a number of pushes that is known only at run time into one, with a graph of constant size.

The result has the effect that `aggregation` gives the separate pushes. Each server adds its own parts, in order.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.parameter_server.program.layout import FIRST_PS, DenseParts, PushLayout, ReceivedPush
from tfdist_ext._src.parameter_server.program.occurrences import Repeats
from tfdist_ext._src.step.rules import Rule


@dataclasses.dataclass(frozen=True)
class _Sum:
    """A sum of one tensor over the pushes.

    Attributes:
        shares: The name of its coefficients, or None for a plain sum.
        is_precise: Whether it is computed in float64, so that a value that all pushes agree on stays exact.
    """

    shares: str | None = None
    is_precise: bool = False


class Folding:
    """The way in which each tensor of a push is combined. Tensors without one take the value of the first push.

    Args:
        layout: The layout of the pushes.
        fixed_share: The share of each push in gradients and losses, or None to share by weight.
        sums_gradients: Whether gradients are summed, while losses are shared by weight.
    """

    def __init__(self, layout: PushLayout, fixed_share: float | None, sums_gradients: bool):
        self._layout, self._fixed_share, self._sums_gradients = layout, fixed_share, sums_gradients
        self._sums: dict[int, _Sum] = {}
        self._maxima = {position for position in layout.scale_positions if position is not None}
        self._rows: dict[tuple[int, int], Repeats] = {}
        for parts in (parts for application in layout.gradient_parts for parts in application):
            if isinstance(parts, DenseParts):
                self._sums.update(dict.fromkeys(parts.positions, _Sum("gradient")))
            else:
                self._rows.update(dict.fromkeys(parts.positions, parts.repeats))
        for log, position in zip(layout.logs.values, layout.log_positions, strict=True):
            if log.rule in (Rule.SUM, Rule.MEAN):
                shares = None if log.rule is Rule.SUM else "weight" if log.is_analyzed else "loss"
                self._sums[position] = _Sum(shares)
        self._stacked: list[int] = []
        for replay in layout.replays:
            if replay.is_averaged:
                floats = [p for p in replay.positions if layout.packing.specs[p].dtype.is_floating]
                self._sums.update(dict.fromkeys(floats, _Sum("weight", is_precise=True)))
            else:
                self._stacked += replay.positions
        for _, rule, new, change in layout.updates:
            if change is None or rule is Rule.FIRST:
                continue
            if rule is Rule.SUM:
                self._sums[new] = _Sum()
            elif rule is not Rule.MEAN:
                shares = {Rule.MEAN_OF_CHANGES: "weight", Rule.CHANGE_PER_EXAMPLE: "example"}.get(rule)
                self._sums[change] = _Sum(shares, is_precise=shares is not None)
            elif layout.packing.specs[new].dtype.is_floating:
                self._sums[new] = self._sums[change] = _Sum("weight", is_precise=True)

    def _shares(self, weights: tf.Tensor, rows: tf.Tensor) -> dict[str, tf.Tensor]:
        total, ones = tf.reduce_sum(weights), tf.ones_like(weights)
        # Where every example is masked, all losses are zero, but regularization is not.
        weight = tf.where(total == 0, ones / tf.reduce_sum(ones), tf.math.divide_no_nan(weights, total))
        loss = ones * self._fixed_share if self._fixed_share else weight
        example = tf.reduce_sum(rows) * tf.math.divide_no_nan(loss, rows)
        return {
            "weight": weight,
            "loss": loss,
            "gradient": ones if self._sums_gradients else loss,
            "example": example,
        }

    def fold_first(self, count: tf.Tensor, pushes: Sequence[Sequence[tf.Tensor]]) -> ReceivedPush:
        """Returns the combination of the first `count` pushes, given the buckets of each on their servers."""
        packing = self._layout.packing
        with tf.device(FIRST_PS):
            numbers = tf.stack([self._layout.weights(buckets) for buckets in pushes])[:count]
        tensors: dict[int, tf.Tensor] = {}
        for device in dict.fromkeys(group.device for group in packing.groups):
            own = [index for index, group in enumerate(packing.groups) if group.device == device]
            with tf.device(device):
                read = self._reader(own, pushes)
                tensors.update(self.fold(read, *tf.unstack(numbers, axis=1)))
        return ReceivedPush(self._layout, [tensors[position] for position in sorted(tensors)])

    def _reader(
        self, indices: Sequence[int], pushes: Sequence[Sequence[tf.Tensor]]
    ) -> Callable[[Any], Mapping[int, tf.Tensor]]:
        """Returns `read` of `fold` for some buckets. A `TensorArray` indexes them without a copy."""
        packing, arrays = self._layout.packing, []
        for index in indices:
            first = pushes[0][index]
            array = tf.TensorArray(first.dtype, len(pushes), element_shape=first.shape)
            for place, buckets in enumerate(pushes):
                array = array.write(place, buckets[index])
            arrays.append(array)
        groups = [packing.groups[index] for index in indices]
        return lambda place: packing.unpack_groups(groups, [array.read(place) for array in arrays])

    def fold(
        self, read: Callable[[Any], Mapping[int, tf.Tensor]], weights: tf.Tensor, rows: tf.Tensor
    ) -> dict[int, tf.Tensor]:
        """Returns the tensors of one server for the combined push.

        Args:
            read: Returns the tensors of that server by their positions in the layout, for the index of a push.
            weights: The weight of each push.
            rows: The number of examples of each push.
        """
        shares, count, first = self._shares(weights, rows), tf.size(weights), read(0)
        pairs = [pair for pair in self._rows if pair[0] in first]
        stacked = [position for position in self._stacked if position in first]
        factors: dict[int, str | None] = {values: "gradient" for values, _ in pairs}
        factors.update({position: how.shares for position, how in self._sums.items()})

        def term(position: int, tensors: Mapping[int, tf.Tensor], index: Any) -> tf.Tensor:
            value, name = tensors[position], factors.get(position)
            if position in self._sums and self._sums[position].is_precise:
                value = tf.cast(value, tf.float64)
            return value if name is None else value * tf.cast(shares[name][index], value.dtype)

        def add(index: tf.Tensor, totals: dict[int, tf.Tensor], lists: dict[int, tf.TensorArray]) -> tuple:
            tensors = read(index)
            totals = {
                position: (tf.maximum if position in self._maxima else tf.add)(
                    total, term(position, tensors, index)
                )
                for position, total in totals.items()
            }
            lists = {p: array.write(index, term(p, tensors, index)) for p, array in lists.items()}
            return index + 1, totals, lists

        totals = {p: term(p, first, 0) for p in first if p in self._sums or p in self._maxima}
        lists = {
            p: tf.TensorArray(first[p].dtype, count, element_shape=first[p].shape).write(0, term(p, first, 0))
            for positions in (*pairs, stacked)
            for p in positions
        }
        _, totals, lists = tf.while_loop(
            lambda i, *_: i < count, add, (1, totals, lists), parallel_iterations=1
        )
        result = {**first, **{p: tf.cast(total, first[p].dtype) for p, total in totals.items()}}
        result.update({position: lists[position].stack() for position in stacked})
        for values, ids in pairs:
            joined = tf.IndexedSlices(lists[values].concat(), lists[ids].concat())
            combined = self._rows[values, ids].combined(joined)
            result[values], result[ids] = combined.values, combined.indices
        return result
