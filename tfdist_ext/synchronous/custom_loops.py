"""Warns of code in a custom loop that counts once per replica, and so differs from one device.

Functions that `strategy.run` receives keep the semantics of `tf.distribute`, which ported loops rely on. Only traced
code can be inspected.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext import compat, task_comparison
from tfdist_ext.cluster import preflight
from tfdist_ext.contracts import savable
from tfdist_ext.data import fingerprints
from tfdist_ext.graph_walk import consumers, producers, reachable
from tfdist_ext.keras_seams import difference_causes, repeated_ids
from tfdist_ext.sharding.sparse_gradients import values_of
from tfdist_ext.step import overwritten, reach, replica_state
from tfdist_ext.step.capture import Application
from tfdist_ext.step.replica_state import ReplicaState
from tfdist_ext.step_analysis import source_lines
from tfdist_ext.synchronous.consistency import values

_SUMS = ("Add", "AddN", "AddV2", "Sub")
_CLIPPING = ("ClipByValue", "L2Loss", "Maximum", "Minimum", "Rsqrt", "Sign", "Sqrt")
_INPUTS = ("IteratorGetNext", "Optional", "Placeholder", "Random", "Stateless")
_GUIDE = 'See "Custom loops" in docs/guides/custom-steps.md.'

_compared: weakref.WeakSet[keras.Optimizer] = weakref.WeakSet()
_reported: set[str] = set()


def check_application(replica: ReplicaState, application: Application) -> None:
    """Warns of what a call of an optimizer reveals. Runs on every worker."""
    if replica.num_replicas == 1:
        return
    if application.optimizer not in _compared:
        _compared.add(application.optimizer)
        replica_state.outside_of_everything(lambda: _compare_weights(replica.strategy, application))
    for variable in overwritten.among(application.variables):
        if not overwritten.is_float8_state(variable):
            _warn(f"`{variable.path}` is overwritten with the sum of the gradients of all replicas.")
    if replica.strategy.match_single_device and any(
        isinstance(g, tf.IndexedSlices) for g in application.gradients
    ):
        repeated_ids.note_unanalyzed(application.optimizer)
    tapes = [
        (_operations(targets), set(_operations(values_of(g) for g in gradients if g is not None)))
        for targets, gradients in replica.recording.tapes
    ]
    # A gradient penalty takes the norm of an inner tape's result, which the outer tape's result hides.
    results = {op for _, raw in tapes for op in raw}
    applied = _operations(map(values_of, application.gradients))
    dtypes = (tensor.dtype.name for op in reachable(applied, producers) for tensor in op.outputs)
    # An eager step has no graph to inspect, and float16 is the usual reason to scale a loss.
    difference_causes.note_loss_scaling(application.optimizer, dtypes if applied else ["float16"])
    above = set(reachable(applied, lambda op: () if op in results else producers(op)))
    for targets, raw in tapes:
        for problem in _problems(above, raw, targets, replica.num_replicas):
            _warn(problem)


def check_assignment(variable: tf.Variable, value: Any) -> None:
    """Warns if a replica of a custom loop assigns a value from its own examples to its own copy of a variable."""
    replica = replica_state.current_replica()
    if replica is None or replica.capture is not None or replica.num_replicas == 1:
        return
    name = variable.name.partition(":")[0]
    # Per-replica statistics are the documented behavior of batch normalization.
    if (
        variable.aggregation != tf.VariableAggregation.NONE
        or "moving_" in name
        or fingerprints.is_excluded(variable)
    ):
        return
    if tf.is_symbolic_tensor(value) and _depends_on_examples(value):
        _warn(
            f"Each replica assigns `{name}` from its own examples {source_lines.place_of(value.op)}, so the copies "
            "of that variable diverge. Assign the result of `tfdist_ext.batch.global_sum` or `global_mean`."
        )


def _depends_on_examples(value: tf.Tensor) -> bool:
    """Returns whether a tensor depends on the batch otherwise than through a collective."""
    replica = replica_state.current_replica()
    reduced = set() if replica is None else {op.name for op in _operations(replica.recording.reduced)}
    return any(_is_input(op) and "Stateless" not in op.type for op in reach.sources(value, reduced))


def _warn(problem: str) -> None:
    if problem not in _reported:
        _reported.add(problem)
        logging.warning(
            "The function passed to `strategy.run` differs from one device. %s %s", problem, _GUIDE
        )


def _operations(tensors: Iterable[Any]) -> list[tf.Operation]:
    return [tensor.op for tensor in tensors if tf.is_symbolic_tensor(tensor)]


def _problems(
    above: set[tf.Operation], raw: set[tf.Operation], targets: list[tf.Operation], num_replicas: int
) -> Iterator[str]:
    """Yields what is done to a tape's target, or to its `raw` results by the operations `above` the optimizer."""
    if not above & raw:
        return
    changes = reachable(above & raw, lambda op: above.intersection(consumers(op)))
    for op in set(changes) - raw:
        if op.type in _CLIPPING:
            yield (
                f"Each replica clips or normalizes its own gradient {source_lines.place_of(op)}. To clip their sum, "
                "pass `clipnorm`, `global_clipnorm` or `clipvalue` to the optimizer."
            )
        elif op.type in _SUMS and any(_is_unscaled_penalty(one, num_replicas) for one in producers(op)):
            yield (
                f"Each replica adds a function of the weights to its gradient {source_lines.place_of(op)}. Divide "
                "that term by `strategy.num_replicas_in_sync`."
            )
    sums = reachable(targets, lambda op: producers(op) if op.type in (*_SUMS, "Cast", "Identity") else ())
    for op in sums:
        terms = [_is_unscaled_penalty(one, num_replicas) for one in producers(op) if op.type in _SUMS]
        if any(terms) and not all(terms) and any(map(_is_input, reach.sources(op.outputs[0]))):
            yield (
                f"Each replica adds a regularization term to its loss {source_lines.place_of(op)}. Pass that term "
                "through `tf.nn.scale_regularization_loss`."
            )


def _is_input(op: tf.Operation) -> bool:
    return op.type.startswith(_INPUTS) and op.outputs[0].dtype != tf.resource


def _is_unscaled_penalty(op: tf.Operation, num_replicas: int) -> bool:
    """Returns whether a term depends on variables alone, and shows no division by the number of replicas."""
    sources = reach.sources(op.outputs[0])
    if any(map(_is_input, sources)) or not any(one.type == "ReadVariableOp" for one in sources):
        return False
    divisors = [one.inputs[1] for one in sources if one.type == "RealDiv"]
    factors = [tensor for one in sources if one.type == "Mul" for tensor in one.inputs]
    return not (_has_constant(divisors, num_replicas) or _has_constant(factors, 1 / num_replicas))


def _has_constant(tensors: Iterable[tf.Tensor], number: float) -> bool:
    constants = (tf.get_static_value(tensor) for tensor in tensors if tensor.shape.rank == 0)
    return any(value is not None and np.isclose(float(value), number) for value in constants)


def _fingerprint(variable: tf.Variable) -> str:
    try:
        return values.fingerprint(variable)
    except (
        tf.errors.FailedPreconditionError
    ):  # The function that is being traced creates it, with the chief's value.
        return "new"


def _compare_weights(strategy: tf.distribute.Strategy, application: Application) -> None:
    """Compares the variables that an optimizer is about to update for the first time."""
    group = strategy.extended.data_group
    if group is None or savable(strategy).elastic_job is not None:
        return
    stored = [compat.stored(variable) for variable in application.all_variables]
    whole = [v for v in stored if isinstance(v, compat.MirroredVariable) and not fingerprints.is_excluded(v)]
    with strategy.translating_failures():
        preflight.compare_modules(group)
        chief, *others = task_comparison.gather(
            group, list(map(_fingerprint, whole)), name="model/custom loop"
        )
    for task, found in zip(group.task_names[1:], others, strict=True):
        for variable, first, second in zip(whole, chief, found, strict=False):
            if first != second:
                _warn(
                    f"`{variable.name.partition(':')[0]}` has another value on {task} than on {group.task_names[0]}, "
                    "and the workers will stay different. Call `load_weights` and `set_weights` on every worker."
                )
                return
