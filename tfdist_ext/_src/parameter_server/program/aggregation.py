"""How do the pushes of a step become one sum, and two pushes of one worker one push?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives import local
from tfdist_ext._src.parameter_server.program.layout import (
    FIRST_PS,
    DenseParts,
    PushLayout,
    ReceivedPush,
    SparseParts,
)
from tfdist_ext._src.sharding.sparse_gradients import values_of
from tfdist_ext._src.step import weighting
from tfdist_ext._src.step.contribution import Logged
from tfdist_ext._src.step.rules import Rule


def sum_gradients(pushes: Sequence[ReceivedPush], shares, application: int, index: int) -> list:
    """Returns the gradient of a variable over the pushes of a step, summed in their order.

    Args:
        pushes: The pushes in the order of their places.
        shares: Function of a push's position and a dtype, its scalar share, or None for a single push.
        application: Which optimizer.
        index: Which of its variables.

    Returns:
        One tensor or `tf.IndexedSlices` for each shard.
    """
    per_push = [received.gradient(application, index) for received in pushes]
    if shares is None:
        return per_push[0]
    kind = pushes[0].layout.gradient_parts[application][index]
    return [_sum_of_gradients(kind, parts, shares) for parts in zip(*per_push, strict=True)]


def _sum_of_gradients(kind: DenseParts | SparseParts, parts: Sequence[Any], shares: Any) -> Any:
    total = _weighted_sum(parts, shares)
    with tf.device(values_of(parts[0]).device):
        return total if isinstance(kind, DenseParts) else kind.repeats.combined(total)


def _weighted_sum(parts, shares):
    """Sums tensors, or concatenates rows, on the server of the first; without `shares`, each counts once."""
    with tf.device(values_of(parts[0]).device):
        if shares is not None:
            parts = [weighting.times(part, shares(i, part.dtype)) for i, part in enumerate(parts)]
        return local.sum_replicas(parts)


def new_values(
    layout: PushLayout, pushes: Sequence[ReceivedPush], shares, of_losses, is_fresh: bool | tf.Tensor
) -> list:
    """Returns `(variable, new value)` for everything that layers and metrics assigned.

    See `step/rules.py`. Where pushes can be stale, `layout.updates` are counters, whose changes are added, and all
    other assignments are replayed.

    Args:
        layout: The layout of the pushes.
        pushes: The pushes of the step, in the order of their places.
        shares: As in `sum_gradients`, by rows.
        of_losses: As in `sum_gradients`, the shares of gradients.
        is_fresh: True when every push was computed on the present version. For a single push, it can be a tensor.
    """
    results = [pair for one in layout.replays for pair in one.new_values([push.tensors for push in pushes])]
    for index, (variable, rule, _, change) in enumerate(layout.updates):
        with tf.device(compat.stored(variable).device):
            value = tf.convert_to_tensor(compat.stored(variable))
            values, changes = (
                [push.new_value(index) for push in pushes],
                [push.change(index) for push in pushes],
            )
            if change is None:
                value = values[0]
            elif rule is Rule.SUM:
                value = tf.add_n(values)
            elif rule in (Rule.MEAN, Rule.FIRST):
                averages = rule is Rule.MEAN and shares is not None and value.dtype.is_floating
                if tf.is_tensor(is_fresh):
                    value = tf.where(is_fresh, values[0], value + changes[0])
                else:
                    parts = values if is_fresh else changes
                    moved = _mean(parts, shares) if averages else parts[0]
                    value = moved if is_fresh else value + moved
            elif rule is Rule.MEAN_OF_CHANGES and shares is not None:
                value += _mean(changes, shares)
            elif rule is Rule.CHANGE_PER_EXAMPLE and of_losses is not None:
                value += _of_rows(pushes, index, of_losses)
            else:
                value = sum(changes, value)
            results.append((variable, tf.cast(value, compat.stored(variable).dtype)))
    return results


def _of_rows(pushes, index: int, shares):
    changes = [tf.math.divide_no_nan(tf.cast(s.change(index), tf.float64), s.rows) for s in pushes]
    total = tf.add_n([received.rows for received in pushes])
    return tf.cast(total * _weighted_sum(changes, shares), pushes[0].change(index).dtype)


def _mean(values, shares):
    # In double precision, so that what all pushes agree on stays exactly that.
    mean = _weighted_sum([tf.cast(value, tf.float64) for value in values], shares)
    return tf.cast(mean, values[0].dtype)


def resolve_logs(layout: PushLayout, pushes: Sequence[ReceivedPush], shares, updated) -> object:
    """Returns the logs of a step: metric results after the update, other values averaged over the pushes.

    Args:
        layout: The layout of the pushes.
        pushes: The pushes of the step, in the order of their places.
        shares: As in `sum_gradients`.
        updated: `(variable, value)` pairs of the update.
    """
    combined = [
        _log_of(log, pushes, shares_of(pushes) if log.is_analyzed else shares) for log in layout.logs.values
    ]
    return layout.logs.resolve(combined, updated)


def _log_of(log: Logged, pushes: Sequence[ReceivedPush], shares) -> tf.Tensor:
    values = [push.log(log.index) for push in pushes]
    if log.rule is Rule.SUM:
        return tf.add_n(values)
    return _weighted_sum(values, shares) if log.rule is Rule.MEAN and shares is not None else values[0]


def shares_of(pushes: Sequence[ReceivedPush], fixed_share: float | None = None):
    """Returns the function of a push's position and a dtype that gives its part of the step; None for all of it.

    Args:
        pushes: The pushes in the order of their places.
        fixed_share: The share of every push, where losses are sums and were multiplied by its inverse.
    """
    if fixed_share is not None:
        return lambda position, dtype: tf.constant(fixed_share, dtype)
    if len(pushes) == 1:
        return None
    with tf.device(FIRST_PS):
        return _shares_by_weight(pushes)


def _shares_by_weight(pushes: Sequence[ReceivedPush]):
    weights = [received.weight for received in pushes]
    total = tf.add_n(weights)
    # Where every row is masked all losses are zero, but not what regularizes.
    alike = tf.constant(1 / len(pushes), total.dtype)
    shares = [tf.where(total == 0, alike, tf.math.divide_no_nan(weight, total)) for weight in weights]
    return lambda position, dtype: tf.cast(shares[position], dtype)


def joined(first: ReceivedPush, second: ReceivedPush) -> list[tf.Tensor]:
    """Returns the tensors of one push that says what two pushes of one worker and one base version say.

    Gradients are summed (Downpour's accrued gradient), assignments follow each other, and logs are averaged by rows.

    Args:
        first: The earlier push.
        second: The later one.
    """
    tensors = _both(first, second, None)
    for _, _, new, change in first.layout.updates:
        assert change is not None  # Only counters are not replayed.
        tensors[new] = first.tensors[new] + second.tensors[change]
        tensors[change] = first.tensors[change] + second.tensors[change]
    for replay in first.layout.replays:
        for position, tensor in replay.joined(first.tensors, second.tensors).items():
            tensors[position] = tensor
    return tensors


def merged(first: ReceivedPush, second: ReceivedPush, of_sums: bool = False) -> list[tf.Tensor]:
    """Returns the tensors of one push that says what two pushes of one base version say together.

    Gradients, logs and the floats that layers assign are averaged by rows; totals and counts add up; of other integers
    the first push's value stays, as in `new_values`.

    Args:
        first: A push, or several as one.
        second: Another one.
        of_sums: Whether losses are sums over rows, whose gradients add up.
    """
    layout, shares = first.layout, _shares_by_weight([first, second])
    tensors = _both(first, second, None if of_sums else shares)
    for position in (
        p for replay in layout.replays for p in replay.positions if tensors[p].dtype.is_floating
    ):
        tensors[position] = _mean([first.tensors[position], second.tensors[position]], shares)
    for _, rule, new, change in layout.updates:
        if change is None:
            continue
        if rule is Rule.SUM_OF_CHANGES:
            tensors[new] = first.tensors[new] + second.tensors[change]
            tensors[change] = first.tensors[change] + second.tensors[change]
        elif rule is Rule.MEAN and first.tensors[new].dtype.is_floating:
            for position in (new, change):
                tensors[position] = _mean([first.tensors[position], second.tensors[position]], shares)
    return tensors


def _both(first: ReceivedPush, second: ReceivedPush, of_gradients) -> list[tf.Tensor]:
    """Returns the first push's tensors with gradients summed, logs averaged, and rows counted together.

    Args:
        first: The earlier push.
        second: The later one.
        of_gradients: The shares of the two gradients, or None for their plain sum.
    """
    layout = first.layout
    tensors = list(first.tensors)
    for application, gradients in enumerate(layout.gradient_parts):
        for index, parts in enumerate(gradients):
            pairs = zip(first.gradient(application, index), second.gradient(application, index), strict=True)
            for position, pair in zip(parts.positions, pairs, strict=True):
                total = _sum_of_gradients(parts, pair, of_gradients)
                if isinstance(position, int):
                    tensors[position] = total
                else:
                    tensors[position[0]], tensors[position[1]] = total.values, total.indices
    shares = _shares_by_weight([first, second])
    for log, position in zip(layout.logs.values, layout.log_positions, strict=True):
        tensors[position] = _log_of(log, [first, second], shares)
    for scale in layout.scale_positions:
        if scale is not None:
            tensors[scale] = tf.maximum(first.tensors[scale], second.tensors[scale])
    tensors[layout.weight_position] = first.weight + second.weight
    return tensors
