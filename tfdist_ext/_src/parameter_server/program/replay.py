"""Repeats the assignments of pushes that may be stale on the present values of their variables."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Container, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.parameter_server.program import state_flow
from tfdist_ext._src.parameter_server.program.formulas import Formulas
from tfdist_ext._src.parameter_server.program.undivided import CannotDivide
from tfdist_ext._src.step.contribution import Contribution, Update
from tfdist_ext._src.step.rules import Rule


@dataclasses.dataclass(frozen=True)
class Staleness:
    """Describes the pushes of a program whose workers may compute on old values.

    Attributes:
        max_batches: The largest number of batches in one push.
        merges: Whether pushes should be merged if possible.
        analyzed: The `id`s of the variables whose rules the analysis of the step has derived.
    """

    max_batches: int = 1
    merges: bool = False
    analyzed: Container[int] = ()


@dataclasses.dataclass(frozen=True)
class Replay:
    """The formulas that one server runs.

    Attributes:
        device: The server.
        updates: The variables that the formulas read or assign. With several pushes in an update, `SUM_OF_CHANGES`
            applies one after the other, and the other rules combine their separate results.
        assigned: The indices in `updates` of those that this replay assigns.
        function: See `Formulas.function`.
        positions: The positions in a push of `[weight, number of batches]`, and then of the operands.
        max_batches: If above 1, the length of an additional first axis of each operand, which is filled from the end.
        is_averaged: Whether pushes are merged by averaging their operands. Otherwise `Folding` stacks them.
    """

    device: str
    updates: list[Update]
    assigned: list[int]
    function: Any
    positions: list[int]
    max_batches: int
    is_averaged: bool

    def joined(self, first: Sequence[tf.Tensor], second: Sequence[tf.Tensor]) -> dict[int, tf.Tensor]:
        """Returns the tensors by position that append a push of one batch to another push."""
        header, *operands = self.positions
        appended = {p: tf.concat([first[p][1:], second[p][-1:]], 0) for p in operands}
        return {header: first[header] + second[header], **appended}

    def new_values(self, pushes: Sequence[Sequence[tf.Tensor]]) -> list[tuple[keras.Variable, tf.Tensor]]:
        """Returns the variables with their values after an update, given the tensors of each of its pushes."""
        present = []
        for stored in (compat.stored(update.variable) for update in self.updates):
            with tf.device(stored.device):
                present.append(stored.read_value())
        with tf.device(self.device):
            parts = [[push[position] for push in pushes] for position in self.positions]
            tensors = [tf.stack(same) if len(pushes) > 1 else same[0] for same in parts]
            after = self._after_push if tensors[0].shape.rank == 1 else self._after_round
            values = after(present, *tensors)
        return [(self.updates[index].variable, values[index]) for index in self.assigned]

    def _after_push(
        self, values: list[tf.Tensor], header: tf.Tensor, *operands: tf.Tensor
    ) -> list[tf.Tensor]:
        if self.max_batches == 1:
            return self.function(*values, *operands)
        return tf.while_loop(
            lambda i, _: i < self.max_batches,
            lambda i, values: (i + 1, self.function(*values, *(operand[i] for operand in operands))),
            (self.max_batches - tf.cast(header[1], tf.int32), values),
        )[1]

    def _after_round(self, present: list[tf.Tensor], *stacks: tf.Tensor) -> list[tf.Tensor]:
        weights = stacks[0][:, 0]
        weights = tf.where(tf.reduce_sum(weights) == 0, tf.ones_like(weights), weights)
        shares = tf.math.divide_no_nan(weights, tf.cumsum(weights))
        is_chained = any(update.rule is Rule.SUM_OF_CHANGES for update in self.updates)

        def add(i: tf.Tensor, chained: list[tf.Tensor], totals: list[tf.Tensor]) -> tuple:
            push, totals = [stack[i] for stack in stacks], list(totals)
            chained = self._after_push(chained, *push) if is_chained else chained
            for index, value in enumerate(self._after_push(present, *push)):
                rule = self.updates[index].rule
                if rule is Rule.SUM_OF_CHANGES:
                    totals[index] = chained[index]
                elif rule is Rule.SUM:
                    totals[index] += value
                elif rule is Rule.MEAN and value.dtype.is_floating:
                    total = totals[index]
                    moved = total + tf.cast(shares[i], value.dtype) * (value - total)
                    totals[index] = tf.where(value == total, total, moved)  # Keeps infinite values.
            return i + 1, chained, totals

        first = self._after_push(present, *(stack[0] for stack in stacks))
        return tf.while_loop(lambda i, *_: i < tf.size(weights), add, (1, first, first))[2]


def plan(
    contribution: Contribution,
    initial_value: Callable[[keras.Variable], tf.Tensor],
    weight: tf.Tensor,
    staleness: Staleness,
    send: Callable[[tf.Tensor, str], int],
) -> list[Replay]:
    """Returns the replays of all assigned variables except counters, whose changes are added.

    Args:
        contribution: What the step computed.
        initial_value: Returns the value of a variable that the worker pulled.
        weight: The weight of the push in its round.
        staleness: What to expect of the pushes.
        send: Adds a tensor for a server to the push, and returns its position.

    Raises:
        CannotDivide: An assignment cannot be repeated on other values.
    """
    updates, new = contribution.updates, contribution.new_values
    old = [initial_value(update.variable) for update in updates]
    counters = {i for i, one in enumerate(old) if one.dtype != tf.bool and state_flow.is_counter(new[i], one)}
    totals = {i for i in counters if updates[i].variable.aggregation == "sum"}
    if len(totals) == len(updates):
        return []
    formulas = Formulas(old, new, counters, totals)
    if formulas.undetermined:
        names = ", ".join(f"`{updates[i].variable.path}`" for i in sorted(formulas.undetermined))
        raise CannotDivide(
            f"The step combines the old values of {names} with per-example or larger tensors, so concurrent batches "
            "would overwrite each other's assignments. Reduce the batch to the variable's shape first, as in "
            "`v.assign(m * v + (1 - m) * mean(x))`, or train with `Synchronous()`."
        )

    def with_rule(index: int) -> Update:
        variable = updates[index].variable
        is_known = id(variable) in staleness.analyzed or variable.aggregation == "only_first_replica"
        accumulates = any(
            updates[i].rule is Rule.SUM_OF_CHANGES or formulas.is_extremum(i)
            for i in reachable([index], formulas.reads)
        )
        return Update(variable, Rule.SUM_OF_CHANGES) if accumulates and not is_known else updates[index]

    by_device: dict[str, list[int]] = {}
    for index, update in enumerate(updates):
        if index not in formulas.added:
            by_device.setdefault(compat.stored(update.variable).device, []).append(index)
    replays, size = [], staleness.max_batches
    for device, own in by_device.items():
        indices = reachable(own, formulas.reads)
        ruled = list(map(with_rule, indices))
        operands = [
            t if size == 1 else tf.broadcast_to(t, [size, *t.shape]) for t in formulas.operands(indices)
        ]
        positions = [send(tensor, device) for tensor in (tf.stack([weight, 1]), *operands)]
        are_means = all(
            rule is Rule.MEAN or (rule is Rule.FIRST and not old[index].dtype.is_floating)
            for index, (_, rule) in zip(indices, ruled, strict=True)
        )
        is_averaged = staleness.merges and size == 1 and are_means and formulas.is_linear(indices)
        assigned, function = list(map(indices.index, own)), formulas.function(indices)
        replays.append(Replay(device, ruled, assigned, function, positions, size, is_averaged))
    return replays
