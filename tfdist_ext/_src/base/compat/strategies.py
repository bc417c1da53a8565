"""Which parts of `tf.distribute` do our strategies derive from and call?"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf
from tensorflow.python.autograph.core import ag_ctx as autograph_ctx
from tensorflow.python.autograph.impl import api as autograph
from tensorflow.python.data.ops import multi_device_iterator_ops
from tensorflow.python.distribute import (
    collective_all_reduce_strategy,
    collective_util,
    cross_device_ops,
    cross_device_utils,
    device_util,
    distribute_lib,
    distribute_utils,
    load_context,
    mirrored_run,
    mirrored_strategy,
    numpy_dataset,
    one_device_strategy,
    parameter_server_strategy_v2,
    ps_values,
    sharded_variable,
    values,
    values_util,
)
from tensorflow.python.eager import context as eager_context
from tensorflow.python.framework import composite_tensor, indexed_slices, ops
from tensorflow.python.ops import control_flow_v2_func_graphs

CollectiveAllReduceExtended = collective_all_reduce_strategy.CollectiveAllReduceExtended
MirroredExtended = mirrored_strategy.MirroredExtended
CommunicationOptions = collective_util.Options
CollectiveKeys = cross_device_utils.CollectiveKeys
TensorFlowCollectives = cross_device_ops.CollectiveAllReduce
InputContext = distribute_lib.InputContext
ReplicaContext = distribute_lib.ReplicaContext
UpdateContext = distribute_lib.UpdateContext
ValueContext = distribute_lib.ValueContext
SingleDevice = numpy_dataset.SingleDevice
call_for_each_replica_in_threads = mirrored_run.call_for_each_replica
select_replica = distribute_utils.select_replica
regroup = distribute_utils.regroup
create_mirrored_variable = distribute_utils.create_mirrored_variable
variable_class_mapping = distribute_utils.VARIABLE_CLASS_MAPPING
variable_policy_mapping = distribute_utils.VARIABLE_POLICY_MAPPING
in_replica_update_context = values_util.in_replica_update_context
in_saving_context = values_util.is_saving_non_distributed
enter_or_assert_strategy = distribute_lib.enter_or_assert_strategy
broadcast_to_devices = cross_device_ops.simple_broadcast
copy_to_device = cross_device_utils.copy_tensor_or_indexed_slices_to_device
as_tensor_or_slices = indexed_slices.convert_to_tensor_or_indexed_slices
ParameterServerExtended = parameter_server_strategy_v2.ParameterServerStrategyV2Extended
ShardedVariable = sharded_variable.ShardedVariable
OneDeviceExtended = one_device_strategy.OneDeviceExtended
# Keras knows a distributed dataset by the name and the module of one of its base classes.
DistributedDataset: Any = type(
    "DistributedDataset",
    (tf.distribute.DistributedDataset,),
    {"__module__": tf.distribute.DistributedDataset.__module__},
)
DistributedValues = values.DistributedValues
DistributedVariable = values.DistributedVariable
Mirrored = values.Mirrored
MirroredVariable = values.MirroredVariable
PerReplica = values.PerReplica
SyncOnReadVariable = values.SyncOnReadVariable
MirroredSaveable = values._MirroredSaveable
CompositeTensor = composite_tensor.CompositeTensor


def global_seed() -> int | None:
    """Returns the number given to `tf.random.set_seed`, or None."""
    return eager_context.global_seed()


def convert_user_function(function):
    """Applies AutoGraph to a replica function as `tf.distribute.Strategy.run` would."""
    return autograph.tf_convert(function, autograph_ctx.control_status_ctx(), convert_by_default=False)


def clone_function(function, python_function):
    """Returns a tf.function of another Python function with the options of `function`."""
    return function._clone(python_function=python_function)


def disable_coordination_service() -> None:
    """Lets TensorFlow's collectives start without their coordination service, unless the program configured it."""
    if eager_context.context().coordination_service is None:
        eager_context.context().configure_coordination_service(service_type="")


def abort_collectives(cause: Exception) -> None:
    """Fails all pending and later TensorFlow collectives of this process."""
    code = tf.errors.DEADLINE_EXCEEDED if isinstance(cause, TimeoutError) else tf.errors.UNAVAILABLE
    eager_context.context().abort_collective_ops(code, f"{type(cause).__name__}: {cause}")


def is_tracing_loop() -> bool:
    """Returns whether the body of a `tf.while_loop`, or a function that it calls, is being traced."""
    graph = None if tf.executing_eagerly() else tf.compat.v1.get_default_graph()
    while graph is not None and not isinstance(graph, control_flow_v2_func_graphs.WhileBodyFuncGraph):
        graph = graph.outer_graph if graph.building_function else None
    return graph is not None


def allow_calls_from_control_flow() -> None:
    """Lets the function being traced, with the collectives that it has so far, be called in a loop or a branch.

    Collectives get their instance keys at call time. TensorFlow forwards such captures to the calling graph even if
    that is the body of a loop or a branch, where they are never fed. `steps_per_execution` calls the step there.
    """
    if tf.inside_function():
        closures = _enclosing_function().function_captures.by_ref_external
        for key, closure in list(closures.items()):
            if not isinstance(closure, _CaptureInFunction):
                closures[key] = _CaptureInFunction(closure)


def _enclosing_function() -> Any:
    graph = tf.compat.v1.get_default_graph()
    while graph.is_control_flow_graph and graph.outer_graph.building_function:
        graph = graph.outer_graph
    return graph


class _CaptureInFunction:
    """A call-time capture that is forwarded past control flow, to the function that contains it."""

    def __init__(self, closure: Any):
        self._closure = closure
        self.output_spec = getattr(closure, "output_spec", None)

    def __call__(self) -> Any:
        if tf.executing_eagerly() or not tf.inside_function():
            return self._closure()
        with _enclosing_function().as_default():
            value = self._closure()
        allow_calls_from_control_flow()
        return value


def iterate_on_devices(dataset: tf.data.Dataset, devices: Sequence[str]) -> Any:
    """Returns an iterator that prefetches consecutive elements to consecutive local devices."""
    host = device_util.get_host_for_device(devices[0])
    with tf.device(host):
        return multi_device_iterator_ops.OwnedMultiDeviceIterator(dataset, devices, source_device=host)


def strategy_of_dataset(dataset):
    """Returns the strategy that made a distributed dataset, or None where that is not known."""
    return getattr(dataset, "_strategy", None)


def local_replica(context) -> int:
    """Returns which of this process' replicas a replica context is of."""
    return context._replica_id


def devices_of(variable) -> tuple:
    """Returns the devices of the components of a mirrored variable."""
    return variable._devices


def num_workers(strategy) -> int:
    """Returns the number of workers of a stock multi-worker strategy."""
    return strategy.extended._num_workers


def let_slurm_have_no_gpus(resolver) -> None:
    """Mends a `SlurmClusterResolver` of hosts without GPUs, which counts tasks in steps of their GPUs, here none."""
    if (
        isinstance(resolver, tf.distribute.cluster_resolver.SlurmClusterResolver)
        and not resolver._gpus_per_task
    ):
        resolver._gpus_per_task, resolver._auto_set_gpu = 1, False
        resolver._gpus_per_node = max(resolver._task_configuration.values())


def local_task() -> tuple[str, int] | None:
    """Returns type and index of this process' task in the cluster it is connected to, or None."""
    server = eager_context.context().get_server_def()
    if server is None:
        return None
    # The chief of an in-process cluster keeps its local job name; its own `chief` task has the same host.
    hosts = {job.name: job.tasks.get(0, "").rpartition(":")[0] for job in server.cluster.job}
    is_chief = server.job_name == "localhost" and hosts.get("chief") == hosts["localhost"] == "127.0.0.1"
    return "chief" if is_chief else server.job_name, server.task_index


def parts_of(value: tf.Variable | sharded_variable.ShardedVariable) -> list[tf.Variable]:
    """Returns the shards of a variable that this process can address; an unsharded variable is its own only shard."""
    return list(value.variables) if isinstance(value, ShardedVariable) else [value]


def is_being_scheduled(strategy: tf.distribute.Strategy) -> bool:
    """Returns whether TensorFlow's own `ClusterCoordinator` is tracing a function for a parameter server strategy."""
    return getattr(strategy.extended, "_being_scheduled", False)


def table_creators(strategy: tf.distribute.Strategy) -> list[contextlib.AbstractContextManager]:
    """Returns the scopes in which a parameter server strategy creates lookup tables.

    TensorFlow's own version starts a `ClusterCoordinator`, with a thread per worker, whenever a scope is entered. Only
    tables need it, so here the first table does.
    """

    def create(kind: type, next_creator: Callable, *args: object, **kwargs: object) -> object:
        tf.distribute.coordinator.ClusterCoordinator(strategy)
        kind = ps_values.RestoredDistributedTable if load_context.in_load_context() else kind
        return kind(strategy, lambda: next_creator(*args, **kwargs))

    kinds = {
        "StaticHashTable": ps_values.DistributedTable,
        "RestoredStaticHashTable": ps_values.RestoredDistributedTable,
    }
    return [ops.resource_creator_scope(name, functools.partial(create, kind)) for name, kind in kinds.items()]


def is_one_device(strategy: tf.distribute.Strategy) -> bool:
    """Returns whether a strategy is the default one or a `OneDeviceStrategy`."""
    is_default = isinstance(strategy.extended, distribute_lib._DefaultDistributionExtended)
    return is_default or isinstance(strategy.extended, OneDeviceExtended)


def specs_of_replicas(spec: object) -> Sequence[tf.TypeSpec] | None:
    """Returns the spec of each replica's value; None unless `spec` is that of a `PerReplica`."""
    return spec._value_specs if isinstance(spec, values.PerReplicaSpec) else None
