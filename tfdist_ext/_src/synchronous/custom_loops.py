"""Rejects code in a custom loop that counts once per replica, and so differs from one device."""

from __future__ import annotations

import collections
import contextlib
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.base.graph_walk import producers, reachable
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.sharding.sparse_gradients import values_of
from tfdist_ext._src.step import overwritten, replica_state
from tfdist_ext._src.step.analysis import dataflow, replica_scaling, source_lines
from tfdist_ext._src.step.analysis.dataflow import Dataflow, Origin
from tfdist_ext._src.step.analysis.replica_scaling import Problem, Rules
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.step.keras import custom_tapes, difference_causes, repeated_ids
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.synchronous.consistency import values
from tfdist_ext._src.synchronous.consistency.weight_samples import WeightSamples

_compared: weakref.WeakSet[keras.Optimizer] = weakref.WeakSet()
# The optimizers whose calls have been checked, and those that have only been called without a check.
_checked: weakref.WeakSet[keras.Optimizer] = weakref.WeakSet()
_unchecked: weakref.WeakSet[keras.Optimizer] = weakref.WeakSet()
# The eager calls of each function on each replica and each kind of batch, since the latest new variable.
_calls: collections.Counter[tuple[object, ...]] = collections.Counter()
# By the `id` of a variable and its local copy.
_accumulators: dict[int, dict[int, dataflow.Accumulated]] = {}


def note_new_variable() -> None:
    """Has the next eager calls followed, because they may train another model."""
    _calls.clear()


@tf.autograph.experimental.do_not_convert
def find_batches(arguments: tuple[Any, Any]) -> list[bool]:
    """Returns which leaves of the arguments of `strategy.run` hold examples: the distributed ones, or else all."""
    args, kwargs = arguments
    is_distributed = [isinstance(leaf, compat.PerReplica) for leaf in tf.nest.flatten((args, kwargs or {}))]
    return is_distributed if any(is_distributed) else [True] * len(is_distributed)


@contextlib.contextmanager
def watching(replica: ReplicaState, function: Callable[..., Any], batches: object) -> Iterator[None]:
    """Encloses the user's function on one replica.

    Following eager operations is slow, so that is done in the 1st, 2nd, 4th, 8th and so on call of a function.
    Calls on unequal parts of a batch are counted separately. An optimizer that these calls miss has all calls followed
    until it is used again.
    """
    is_watched = replica.num_replicas > 1 and replica.strategy.match_single_device
    if is_watched and tf.executing_eagerly():
        rows = [1] if replica.rows is None else replica.rows.numpy().tolist()
        key = source_lines.code_of(function), replica.index, min(rows) == max(rows), all(rows)
        _calls[key] += 1
        is_watched = _calls[key].bit_count() == 1 or bool(_unchecked)
    if not is_watched:
        yield
        return
    replica.recording.flow = flow = Dataflow(batches)
    flow.define([replica.share, replica.rows, replica.num_rows], Origin.SHARE)
    with flow.watching() if tf.executing_eagerly() else contextlib.nullcontext():
        yield


def check_application(replica: ReplicaState, application: Application) -> None:
    """Checks a call of an optimizer. Runs on every worker.

    Raises:
        ValueError: The summed gradients are not those of one device.
        ConfigurationMismatchError: The workers have different weights.
    """
    if replica.num_replicas == 1:
        return
    if application.optimizer not in _compared:
        _compared.add(application.optimizer)
        replica_state.outside_of_everything(lambda: _compare_weights(replica.strategy, application))
    if (flow := replica.recording.flow) is None:
        if (
            replica.strategy.match_single_device
            and replica.capture is None
            and application.optimizer not in _checked
        ):
            _unchecked.add(application.optimizer)
        return
    _checked.add(application.optimizer)
    _unchecked.discard(application.optimizer)
    for variable in overwritten.among(application.variables):
        if not overwritten.is_float8_state(variable):
            problem = (
                "would be overwritten with the sum of the gradients of all replicas. Train it with `fit`."
            )
            custom_tapes.reject(replica, [Problem(f"`{variable.path}` {problem}")])
    for table, gradient in zip(application.variables, application.gradients, strict=True):
        if isinstance(gradient, tf.IndexedSlices):
            repeated_ids.mark_shared(table, not flow.node(gradient.indices).is_local)
    tensors = [one for one in map(values_of, application.gradients) if isinstance(one, tf.Tensor)]
    rules = Rules(replica.num_replicas, flow.num_examples)
    custom_tapes.reject(replica, rules.of_application(flow.nodes(tensors)))
    operations = reachable([tensor.op for tensor in tensors if tf.is_symbolic_tensor(tensor)], producers)
    dtypes = (tensor.dtype.name for op in operations for tensor in op.outputs)
    # An eager step has no graph to inspect, and float16 is the usual reason to scale a loss.
    difference_causes.note_loss_scaling(application.optimizer, dtypes if operations else ["float16"])


def weight_samples(replica: ReplicaState, application: Application) -> WeightSamples | None:
    """Returns what workers compare in each step of a custom loop, or None."""
    strategy = replica.strategy
    if replica.capture is not None or not strategy.match_single_device or strategy.extended.num_workers == 1:
        return None
    # The dtype of the gradients needs no message of its own.
    has_doubles = any(one.dtype == tf.float64 for one in application.gradients)
    return WeightSamples(application, tf.float64 if has_doubles else tf.float32)


def check_assignment(variable: Any, value: object) -> None:
    """Follows the gradients that a replica assigns to a distributed variable, and checks other values.

    Raises:
        ValueError: It assigns a statistic of its own examples to its copy of a mirrored variable.
    """
    replica = replica_state.current_replica()
    if replica is None or (flow := replica.recording.flow) is None or not (nodes := flow.nodes(value)):
        return
    rules, node = Rules(replica.num_replicas, flow.num_examples), nodes[0]
    local = compat.local_replica(tf.distribute.get_replica_context())
    aggregation = variable.aggregation if isinstance(variable, compat.MirroredVariable) else None
    if replica_scaling.is_accumulation(variable.values[local], node):
        line, accumulated = source_lines.current_line(), dataflow.accumulated_in(variable.values[local])
        is_summed = aggregation == tf.VariableAggregation.SUM
        accumulated[line] = (
            dataflow.collective(dataflow.SUM_OVER_REPLICAS, nodes, line) if is_summed else node
        )
        if id(variable) not in _accumulators:
            weakref.finalize(variable, _accumulators.pop, id(variable), None).atexit = False
        _accumulators.setdefault(id(variable), {})[local] = accumulated
        # A scalar is usually a metric, such as the norm of the gradients.
        if variable.shape.rank:
            custom_tapes.reject(replica, rules.of_accumulation(node))
    elif aggregation == tf.VariableAggregation.NONE and not fingerprints.is_excluded(variable):
        # Batch normalization in a branch or a loop reports that itself.
        if "moving_" not in (name := variable.name.partition(":")[0]):
            custom_tapes.reject(replica, rules.of_assignment(name, node))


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
        names = [variable.name.partition(":")[0] for variable in whole]
        own = {str(index): _fingerprint(variable) for index, variable in enumerate(whole)}
        found = task_comparison.gather(group, own, name="model/custom loop")
    for difference in task_comparison.differences(found):
        records = task_comparison.records_of(group)
        one, other = task_comparison.tasks_of(records, difference)
        name = names[min(int(difference.key), len(names) - 1)]
        raise task_comparison.mismatch(
            records,
            difference,
            field="weights",
            problem=f"`{name}` has another value on {other} than on {one}, so they would train different models.",
            remedy="Call `load_weights` and `set_weights` on every worker.",
        )
