"""How do the replicas of many hosts meet on our links?"""

from __future__ import annotations

import contextlib
import dataclasses
import re
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.cluster.discovery.resolver import as_tf_resolver
from tfdist_ext._src.collectives.cross_device import RingAllReduce
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.mpi.group import MpiGroup
from tfdist_ext._src.collectives.rounded_sums import RoundedSums
from tfdist_ext._src.data import messages
from tfdist_ext._src.sharding import slots
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.sharding.worker_layout import Layout
from tfdist_ext._src.synchronous import backends, local_devices, sharded_variable, texts
from tfdist_ext._src.synchronous.consistency import values as variable_values
from tfdist_ext._src.synchronous.extended import SynchronousExtended, requested_pack_bytes
from tfdist_ext._src.synchronous.features import StepFeature
from tfdist_ext._src.synchronous.fully_sharded.feature import WeightSharding
from tfdist_ext._src.synchronous.gradients.compressed_sums import CompressedSums
from tfdist_ext._src.synchronous.gradients.routes import (
    Compressed,
    Exact,
    Rounded,
    Route,
    Scattered,
    ScatteredOnDevices,
)
from tfdist_ext._src.synchronous.gradients.update import applying_together
from tfdist_ext._src.synchronous.steps.step_times import LinkTimes
from tfdist_ext._src.synchronous.tables.gradient_rows import ByRows
from tfdist_ext._src.synchronous.tensor_parallel.feature import TensorParallelism
from tfdist_ext._src.synchronous.worker_groups import SharedBatch, WorkerGroups


@dataclasses.dataclass
class _OwnValue:
    """An initial value that is not replaced by the chief's."""

    value: tf.Tensor


def _features_of(groups: WorkerGroups) -> Sequence[StepFeature]:
    features = list(SynchronousExtended.features)
    if groups.model is not None:
        features.append(SharedBatch(groups.model))
    if groups.tensor is not None:
        features.append(TensorParallelism(groups.tensor))
    return features


def _is_in_host_memory(variable: object) -> bool:
    return (partition := storage_of(variable).partition) is not None and partition.in_host_memory


class MultiWorkerExtended(SynchronousExtended, compat.CollectiveAllReduceExtended):
    """Extended object of `MultiWorkerMirroredStrategy`.

    Each process is a local mirrored strategy whose reductions go on through a process group. TensorFlow's collective
    runtime and coordination service are not started, so that a dead peer is a Python exception and not an abort.
    """

    _has_host_tables = False

    def __init__(
        self,
        container_strategy,
        cluster,
        communication_options,
        join,
        compression=None,
        transfer_dtype=None,
        layout: Layout | None = None,
        shard_optimizer: bool = False,
        shard_weights: bool = False,
    ):
        # Not CollectiveAllReduceExtended.__init__: it would start TensorFlow's server.
        tf.distribute.StrategyExtended.__init__(self, container_strategy)
        self._communication_options = communication_options
        self._collective_key_base = container_strategy._collective_key_base
        self.experimental_enable_get_next_as_optional = True
        self._use_var_policy = False
        self.membership = join(cluster) if cluster.world_size > 1 else None
        self.process_group = group = self.membership.group if self.membership else None
        self._initialize_devices(cluster)
        local_devices.require_all_gpus(self.worker_devices)
        num_gpus = local_devices.num_gpus_among(self.worker_devices)
        self._cluster_resolver = as_tf_resolver(cluster, num_gpus=num_gpus)
        self._is_chief = cluster.is_chief
        if group is not None:
            self.backend = "MPI" if isinstance(group, MpiGroup) else backends.RING_DESCRIPTION
            self.outlives_peers = not isinstance(group, MpiGroup)
            world = HostCollectives(
                group, requested_pack_bytes(communication_options), container_strategy.note_failure
            )
            self.groups = WorkerGroups.of(world, layout or Layout())
        if (self.groups.model is not None or shard_weights) and len(self.worker_devices) > 1:
            raise ValueError(
                f"{'`shard_weights`' if shard_weights else layout} requires one device per worker; {self.task_name} "
                f"has {len(self.worker_devices)}. Start a worker for each GPU, as `tfdist-ext run` does."
            )
        self.features = _features_of(self.groups)
        self._host = self.groups.data
        if shard_weights and self._host is not None:
            self.features = [WeightSharding(self._host), *self.features]
        self._num_workers, self._id_in_cluster = self.num_workers, self.worker_index
        self.shards_optimizer = shard_optimizer and self._host is not None
        self._ring = RingAllReduce(self._host, num_local=len(self.worker_devices))
        self._cross_device_ops = self._host_cross_device_ops = self._ring
        if compression is not None and self._host is not None:
            self.compressed_sums = CompressedSums(compression, self._host, self._ring, self._make_residual)
        self._rounded = None
        if transfer_dtype is not None and self._host is not None:
            self._rounded = RoundedSums(self._host, transfer_dtype)

    def _initialize_devices(self, cluster):
        """Sets what TensorFlow's `_initialize_local` would, without its collective keys and servers."""
        devices = tuple(compat.all_local_devices())
        self._collective_keys = compat.CollectiveKeys(group_key_start=1 + self._collective_key_base)
        self._local_or_standalone_client_mode = True
        self._initialize_single_worker(devices)
        self._cluster_spec = None
        self._task_type, self._task_id = cluster.task.type, cluster.task.index
        self._worker_device = "/device:CPU:0"
        self._host_input_device = compat.SingleDevice(self._worker_device)
        self._num_devices_per_worker = len(devices)
        self._local_device_type = "GPU" if "GPU" in devices[0] else "CPU"
        self._rpc_layer = cluster.rpc_layer

    def _get_replica_id_in_sync_group(self, replica_id):
        # The replica, so that whatever depends on the id (tf.random.Generator) is the same for 1x4, 2x2 and 4x1.
        return self.replica_id_of(replica_id)

    def _get_local_replica_id(self, replica_id_in_sync_group):
        return replica_id_in_sync_group // self.num_workers

    def _experimental_distribute_values_from_function(self, value_fn):
        replica_ids = self.local_replica_ids
        contexts = [compat.ValueContext(replica_id, self._num_replicas_in_sync) for replica_id in replica_ids]
        return compat.regroup([value_fn(context) for context in contexts], always_wrap=True)

    def _in_multi_worker_mode(self):
        # Asked by Keras alone, to average logs over workers once more: ours are the global batch's already.
        return False

    def _create_variable(self, next_creator: Callable[..., tf.Variable], **kwargs: Any) -> tf.Variable:
        initial, beside = kwargs.get("initial_value"), kwargs.get("colocate_with")
        beside = kwargs["colocate_with"] = slots.colocation_of(initial) if beside is None else beside
        create = super()._create_variable
        for feature in self.features:
            feature.request_storage(kwargs)
        kwargs["colocate_with"] = None if _is_in_host_memory(beside) else storage_of(beside).local_part
        if self.groups.world is not None and sharded_variable.is_requested(initial, beside):
            del kwargs["initial_value"], kwargs["shape"]

            def create_shard(value: tf.Tensor, device: str | None) -> tf.Variable:
                if device is None:
                    return create(next_creator, initial_value=_OwnValue(value), **kwargs)
                place = {"colocate_with": compat.SingleDevice(device)}
                return create(next_creator, initial_value=value, **kwargs | place)

            shards = sharded_variable.create(initial, beside, self.groups, self.worker_devices, create_shard)
            self._has_host_tables |= shards.partition.in_host_memory
            return shards
        variable = create(next_creator, **kwargs)
        if (
            self.groups.world is not None
            and tf.executing_eagerly()
            and isinstance(variable, compat.MirroredVariable)
        ):
            # `tf.saved_model.load` creates variables without a value.
            with contextlib.suppress(tf.errors.FailedPreconditionError):
                variable_values.set_baseline(variable, variable_values.fingerprint(variable))
        return variable

    def _validate_colocate_with_variable(self, colocate_with_variable: tf.Variable) -> None:
        if not _is_in_host_memory(colocate_with_variable):
            super()._validate_colocate_with_variable(storage_of(colocate_with_variable).local_part)

    def update_each_local_replica(self, update: Callable[[int], Any]) -> list[Any]:
        """See `SynchronousExtended.update_each_local_replica`. An optimizer of shards runs last, on all replicas."""
        each = super().update_each_local_replica
        if not (self.shards_optimizer or self._has_host_tables) or len(self.worker_devices) == 1:
            return each(update)
        with applying_together(each):
            return each(update)

    def _update(
        self, var: tf.Variable, fn: Callable[..., Any], args: Sequence[Any], kwargs: Any, group: bool
    ) -> Any:
        # Moving averages are swapped with their variables, or copied to them, through this method.
        given = [var, *args]
        variables = [
            value
            for value in given
            if isinstance(value, (keras.Variable, tf.Variable, compat.ShardedVariable))
        ]
        partitions = {storage_of(variable).partition for variable in variables}
        if len(partitions) <= 1 and all(one is None or one.num_local == 1 for one in partitions):
            var, *args = (storage_of(value).local_part for value in given)
            if _is_in_host_memory(given[0]):
                with tf.device(var.device):
                    return fn(var, *args, **kwargs)
            return super()._update(var, fn, args, kwargs, group)
        whole = {id(v): self.make_own_variable(v.numpy(), "whole", "/device:CPU:0") for v in variables}
        fn(*(whole.get(id(value), value) for value in given), **kwargs)
        for variable in variables:
            variable.assign(whole[id(variable)].read_value())
        return var

    def _get_variable_creator_initial_value(self, replica_id, device, primary_var, **kwargs):
        if replica_id > 0:
            return compat.MirroredExtended._get_variable_creator_initial_value(
                self, replica_id=replica_id, device=device, primary_var=primary_var, **kwargs
            )

        if isinstance(kwargs["initial_value"], _OwnValue):
            return kwargs["initial_value"].value

        def initial_value():
            value = kwargs["initial_value"]
            value = value() if callable(value) else value
            value = getattr(value, "wrapped_value", value)
            value = tf.convert_to_tensor(value, dtype=kwargs.get("dtype"))
            if self.groups.world is None:
                return value
            # Names of optimizer variables contain layer names, which Keras numbers per process.
            name = re.sub(r"_\d+", "", str(kwargs.get("name")))
            # The chief's value, so that unseeded workers start from the same weights.
            try:
                return self.groups.world.broadcast(value, f"variable/{name}")
            except errors.SignatureMismatchError as error:
                raise self._models_differ(error) from None

        return initial_value

    def _models_differ(self, error: errors.SignatureMismatchError) -> errors.ConfigurationMismatchError:
        group = self.process_group
        own = group.task_names[group.rank]
        mismatch = errors.ConfigurationMismatchError(
            f"The workers build different models: {error} Build the model from the same code and arguments on every "
            f"task. {messages.SAME_SEED}",
            field="model_variables",
            tasks=tuple(sorted((own, error.task), key=group.task_names.index)),
        )
        self._container_strategy().note_failure(mismatch)
        return mismatch

    def _replica_ctx_all_reduce(self, reduce_op, value, options=None):
        # The parent would launch TensorFlow's collectives from inside each replica.
        def merge(strategy, *values):
            return [
                strategy.extended.reduce_to(reduce_op, v, destinations=v, options=options) for v in values
            ]

        flat = tf.nest.flatten(value)
        merged = tf.distribute.get_replica_context().merge_call(merge, args=tuple(flat))
        return tf.nest.pack_sequence_as(value, merged)

    def sum_over_replicas(self, per_replica, name="sum", counts_step=False):
        """See `SynchronousExtended.sum_over_replicas`."""
        sums = self._ring.sum_over_replicas(per_replica, name, counts_step)
        return [local_devices.copies(total, self.worker_devices) for total in sums]

    @property
    def gradient_routes(self) -> Sequence[Route]:
        """See `SynchronousExtended.gradient_routes`."""
        on_devices = [ScatteredOnDevices(takes_whole=False), ScatteredOnDevices(takes_whole=True)]
        return [ByRows(), Scattered(self._rounded), *on_devices, self._default_route()]

    def _default_route(self) -> Route:
        if self._rounded is not None:
            return Rounded(self._rounded)
        if self.compressed_sums is not None:
            return Compressed(self.compressed_sums)
        return Exact(self.sum_over_replicas, self._host)

    def _make_residual(self, value, name):
        return self.make_own_variable(value, name, self.worker_devices[0])

    def take_link_times(self):
        """See `SynchronousExtended.take_link_times`."""
        return LinkTimes() if self.groups.world is None else LinkTimes(*self.groups.world.take_times())

    @property
    def compression_residuals(self) -> dict[str, tf.Variable]:
        """What this worker has not sent yet of each compressed gradient, by the path of the variable.

        Each worker has its own, and a checkpoint must keep the ones of all. They are made when the first training step
        is traced, in the dtype and shape of the gradient, without loss scale.
        """
        return self.compressed_sums.residuals if self.compressed_sums else {}

    def restore_compression_residuals(self, values) -> None:
        """Sets all residuals of this worker, also those that are not made yet.

        Runs on: every worker, between steps.

        Args:
            values: NumPy arrays by the path of the variable. Residuals that are not named become zero.

        Raises:
            ValueError: A value does not have the shape of its variable; for a residual that is not made yet, the
                first training step raises it.
        """
        if self.compressed_sums is not None:
            self.compressed_sums.restore(values)
        elif values:
            logging.warning(
                "%d compression residuals are dropped because compression is off. Results may differ from the "
                "saved run; use the same `compression` and workers to resume exactly.",
                len(values),
            )

    def gather_replicas(self, per_replica):
        """Concatenates outputs of all replicas in the order of the replicas, for each value."""
        outputs = []
        for values in per_replica:
            by_local = []
            for value in values:
                if isinstance(value, tf.RaggedTensor):
                    by_local += self._gather_ragged(value)
                    continue
                by_local += self._gather(value if value.shape.rank else tf.expand_dims(value, 0))
            outputs.append(tf.concat(by_local, axis=0))
        return outputs

    def _gather(self, value):
        if self._host is None:
            return [value]
        if value.dtype == tf.string:
            return texts.gather(value, self._gather)
        return self._host.gather(value, "predict")

    def _gather_ragged(self, value):
        if self._host is None:
            return [value]
        lengths = [self._gather(part) for part in value.nested_row_lengths()]
        rows = self._gather(value.flat_values)
        return [
            tf.RaggedTensor.from_nested_row_lengths(flat, [part[worker] for part in lengths])
            for worker, flat in enumerate(rows)
        ]
