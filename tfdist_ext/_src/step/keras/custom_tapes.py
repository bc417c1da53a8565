"""Watches the tapes and losses of custom loops, and rejects training outside of `strategy.run`."""

from __future__ import annotations

import inspect
import traceback
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.analysis import dataflow, replica_scaling, source_lines
from tfdist_ext._src.step.analysis.replica_scaling import Problem, When
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.step.keras.hooks import hooks_of_running_loop, hooks_outside_of_replicas, is_synchronous
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.replica_state import ReplicaState

_REMEDY = (
    "To train, move the step into a function, and call it with `strategy.run(step, args=(batch,))` on the batches of "
    "`strategy.experimental_distribute_dataset(dataset)`."
)
_UPDATES = ("apply", "assign_add", "assign_sub", "scatter_add", "scatter_sub")
_LOADERS = ("load_weights", "restore", "set_weights")
# The variables that a worker has differentiated alone. Keyed by identity, because variables are not hashable.
_differentiated: weakref.WeakValueDictionary[int, tf.Variable] = weakref.WeakValueDictionary()
# Those that `assign` has changed since, which is a training loop if it happens again after the next gradient.
_reassigned: weakref.WeakValueDictionary[int, tf.Variable] = weakref.WeakValueDictionary()


def gradient(
    replica: ReplicaState | None, compute: Callable[[], Any], target: Any, sources: Any, seeds: Any
) -> Any:
    """Returns the result of a call of `tape.gradient` that is not part of a Keras step.

    The `seeds` are its `output_gradients`.

    Raises:
        ValueError: The sources are mirrored variables, which have no gradient in the scope of their strategy.
    """
    if replica is not None:
        found = compute()
        _differentiated.clear()
        _reassigned.clear()
        if (flow := replica.recording.flow) is not None:
            flow.note_tape(target, sources, found, seeds)
        elif (
            not tf.executing_eagerly()
        ):  # A later call of the eager code around this function may be checked.
            dataflow.note_traced_tape(target, sources, found, seeds)
        return found
    leaves = (compat.stored(x) if isinstance(x, keras.Variable) else x for x in tf.nest.flatten(sources))
    mirrored = [x for x in leaves if isinstance(x, compat.MirroredVariable)]
    if not mirrored or not is_synchronous(strategy := mirrored[0].distribute_strategy):
        return compute()
    name = mirrored[0].name.partition(":")[0]
    if hooks_outside_of_replicas() is not None:
        try:
            return compute()
        except ValueError as error:
            raise ValueError(
                f"The gradient of `{name}` cannot be computed in `strategy.scope()` outside of `strategy.run`. "
                f"{_REMEDY} To only inspect gradients, leave the scope."
            ) from error
    # A Keras loop compares the workers itself.
    is_unchecked = not tf.distribute.has_strategy() and hooks_of_running_loop() is None
    if (
        strategy.extended.num_workers > 1
        and strategy.match_single_device
        and is_unchecked
        and loops.current() is None
    ):
        _differentiated.update((id(one), one) for one in mirrored if not fingerprints.is_excluded(one))
    return compute()


def check_update(variable: object) -> None:
    """Raises `ValueError` if a worker applies its own gradient to a variable outside of replicas and Keras loops."""
    if id(variable) not in _differentiated or loops.current() is not None:
        return
    callers = {frame.f_code.co_name for frame, _ in traceback.walk_stack(inspect.currentframe())}
    is_assigned = "assign" in callers and callers.isdisjoint(_LOADERS)
    if callers.isdisjoint(_UPDATES) and is_assigned and id(variable) not in _reassigned:
        _reassigned[id(variable)] = _differentiated.pop(id(variable))
    elif is_assigned or not callers.isdisjoint(_UPDATES):
        raise ValueError(
            f"`{_differentiated[id(variable)].name.partition(':')[0]}` is updated at {source_lines.current_line()} "
            "with a gradient that was computed outside of `strategy.run`, and so is not summed over the workers. "
            f"{_REMEDY} To train each worker's copy alone, pass `match_single_device=False` to the strategy."
        )


def gathered_loss(replica: ReplicaState, loss: Callable[..., Any], *arguments: Any) -> Any:
    """Computes a loss of gathered arguments. In a custom loop, checks what else it has read."""
    if (flow := replica.recording.flow) is None:
        return loss(*arguments)
    flow.note_collective(tf.nest.flatten(arguments), dataflow.COLLECTIVE, ())
    for node in flow.nodes(value := loss(*arguments)):
        reject(replica, replica_scaling.of_gathered_loss(node))
    return value


def reject(replica: ReplicaState, problems: Iterable[Problem]) -> list[tf.Operation]:
    """Raises the first problem that applies. In a graph, returns the assertions for those that depend on the batch.

    Raises:
        ValueError: The step differs from one device.
    """
    messages: dict[When, str] = {}
    for message, when in problems:
        messages.setdefault(
            when,
            f'The function passed to `strategy.run` differs from one device. {message} See "Custom loops" in '
            "docs/guides/custom-steps.md. To run it as `tf.distribute` does, pass `match_single_device=False` to the "
            "strategy.",
        )
        if when is When.ALWAYS:
            raise ValueError(messages[when])
    assertions = []
    for when, message in messages.items() if replica.rows is not None else ():
        with tf.device("/device:CPU:0"):  # Assertions read their conditions there.
            fewest, most = tf.reduce_min(replica.rows), tf.reduce_max(replica.rows)
            is_right = (fewest == most) | ((fewest > 0) & (when is When.EMPTY))
            if not tf.executing_eagerly():
                assertions.append(tf.raw_ops.Assert(condition=is_right, data=[message]))
            elif not is_right:
                raise ValueError(message)
    return assertions
