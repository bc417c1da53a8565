"""Starts TensorFlow's collectives (NCCL on GPUs) as the all-reduce of a multi-worker strategy."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors, task_comparison
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.cluster.checks.preflight import check_records
from tfdist_ext._src.cluster.discovery.resolver import as_tf_resolver
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.security import listeners
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.collectives.device_group import DeviceGroup
from tfdist_ext._src.collectives.device_sums import Value, can_gather, gather_on_devices
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.collectives.tensorflow_all_reduce import TensorFlowAllReduce
from tfdist_ext._src.collectives.watchdog import Watchdog
from tfdist_ext._src.sharding.worker_layout import Layout
from tfdist_ext._src.synchronous import local_devices, process_groups
from tfdist_ext._src.synchronous.extended import pack_bytes
from tfdist_ext._src.synchronous.gradients.routes import Exact, Route
from tfdist_ext._src.synchronous.mirrored import describe_collectives
from tfdist_ext._src.synchronous.multi_worker_extended import MultiWorkerExtended

_Implementation = tf.distribute.experimental.CommunicationImplementation


@dataclasses.dataclass(frozen=True)
class _Runtime:
    """TensorFlow's collective runtime, which a process starts once and all its strategies share."""

    cluster: ClusterSpecification
    servers: ClusterSpecification
    watchdog: Watchdog
    has_nccl: bool


class TensorFlowCollectivesExtended(MultiWorkerExtended):
    """Reduces with TensorFlow's collectives; all other communication uses the process group.

    The workers first connect at their cluster addresses, then start TensorFlow's servers on additional ports. The
    process group replaces TensorFlow's health check and its coordination service, whose startup cannot be interrupted.
    """

    shared_runtime: ClassVar[_Runtime | None] = None
    _enable_check_health = False
    _operations: tf.distribute.CrossDeviceOps

    def __init__(
        self,
        container_strategy: tf.distribute.Strategy,
        cluster: ClusterSpecification,
        options: compat.CommunicationOptions,
        join: Callable[[ClusterSpecification], process_groups.GroupMembership],
        layout: Layout | None = None,
        shard_optimizer: bool = False,
        shard_weights: bool = False,
    ):
        self._timeout_seconds = options.timeout_seconds or process_groups.DEFAULT_TIMEOUT_SECONDS
        implementation, runtime = select_implementation(options), self.shared_runtime
        if runtime is not None and runtime.has_nccl and implementation != _Implementation.NCCL:
            logging.warning(
                "An earlier strategy of this process has selected NCCL, so this one uses it too. To use "
                "TensorFlow's ring, request it for the first strategy."
            )
            implementation = _Implementation.NCCL
        options = compat.CommunicationOptions(pack_bytes(options), None, implementation)
        super().__init__(
            container_strategy, cluster, options, join, None, None, layout, shard_optimizer, shard_weights
        )
        has_nccl = self._runtime.has_nccl
        devices = self.worker_devices if has_nccl else self.worker_devices[:1]
        # A group sums one tensor at a time. TensorFlow would warn that it cannot pack those of unknown shape.
        unpacked = compat.CommunicationOptions(0, None, implementation)
        for number, host in enumerate((self.groups.data, self.groups.tensor)):
            if host is not None and (self.groups.model or shard_optimizer or shard_weights):
                is_everything = not self.groups.model and len(devices) == len(self.worker_devices)
                operations = (
                    self._operations if is_everything else self._operations_among(host, number, unpacked)
                )
                host.on_devices = DeviceGroup(host, devices, operations, self._watchdog, unpacked, has_nccl)
                if self.groups.model and host is self.groups.data:
                    self._operations = operations
        self._all_reduce = TensorFlowAllReduce(
            self._host, self.worker_devices, self._operations, self._watchdog
        )
        if self._host is not None:
            self._cross_device_ops = self._host_cross_device_ops = self._all_reduce
            self.bytes_per_device_pack = options.bytes_per_pack
        self.backend = describe_collectives(options, self.worker_devices)
        self.outlives_peers = False

    @classmethod
    def check_usable(cls, cluster: ClusterSpecification) -> None:
        """Raises `RuntimeError` if this process cannot use TensorFlow's collectives with a cluster."""
        runtime = cls.shared_runtime
        if runtime is not None and (runtime.cluster != cluster or runtime.watchdog.failure):
            raise RuntimeError(
                "TensorFlow's collectives cannot be restarted after a failure or for another cluster. Restart the "
                'process, or use `all_reduce="ring"`.'
            )

    def _operations_among(
        self, host: HostCollectives, number: int, options: compat.CommunicationOptions
    ) -> tf.distribute.CrossDeviceOps:
        """Returns collectives over the first device of each worker of a group, under a key of that group alone."""
        first = self.process_group.task_names.index(host.group.task_names[0])
        keys = compat.CollectiveKeys(group_key_start=self._collective_key_base + 100 + 2 * first + number)
        return compat.TensorFlowCollectives(self.worker_devices[:1], host.num_workers, options, keys)

    def _initialize_devices(self, cluster: ClusterSpecification) -> None:
        runtime = self.shared_runtime
        if runtime is None:
            runtime = TensorFlowCollectivesExtended.shared_runtime = self._start_runtime(cluster)
        else:
            self._std_server_started = True
            self._initialize_multi_worker(as_tf_resolver(runtime.servers))
        self._runtime = runtime
        self._watchdog: Watchdog = runtime.watchdog
        self._operations = self._cross_device_ops

    def _start_runtime(self, cluster: ClusterSpecification) -> _Runtime:
        servers = _agree_on_servers(cluster, self.process_group)
        addresses = [servers.address_of(task) for task in servers.training_tasks]
        compat.disable_coordination_service()
        with listeners.starting(addresses, [addresses[servers.rank]]):
            try:
                self._initialize_multi_worker(as_tf_resolver(servers))
            except RuntimeError as error:
                raise RuntimeError(
                    "TensorFlow's collectives must be set up before TensorFlow runs anything. Create the strategy "
                    'first, before any tensor, variable or dataset; or use `all_reduce="ring"`, which has no such '
                    "restriction."
                ) from error
        self.process_group.barrier("tensorflow/started")
        return _Runtime(
            cluster, servers, Watchdog(self.process_group, self._timeout_seconds), self._asks_for_nccl
        )

    @property
    def _asks_for_nccl(self) -> bool:
        # Without CUDA or ROCm, as on Apple's GPUs, TensorFlow ignores the request.
        is_possible = tf.test.is_built_with_gpu_support() and _replica_devices()[0] == "GPU"
        return is_possible and self._communication_options.implementation == _Implementation.NCCL

    def _update_config_proto(self, config_proto: Any) -> Any:
        # The leader resolves the other workers' collectives without their hint, and only NCCL has a reduce-scatter.
        config = super()._update_config_proto(config_proto)
        config.experimental.collective_nccl = self._asks_for_nccl
        return config

    def _initialize_local_devices(
        self, cluster_resolver: Any, worker_device: str
    ) -> tuple[tuple[str, ...], str]:
        # TensorFlow would take the number of GPUs from the resolver, and never use more than one CPU.
        kind, count = _replica_devices()
        return tuple(f"{worker_device}/device:{kind}:{index}" for index in range(count)), kind

    def _default_route(self) -> Route:
        # TensorFlow starts each collective as soon as its gradients are computed.
        return Exact(self.sum_over_replicas)

    @property
    def prefetches_to_devices(self) -> bool:
        """True unless the only replica is on the host."""
        return len(self.worker_devices) > 1 or super().prefetches_to_devices

    def backend_failure(self, error: tf.errors.OpError | None = None) -> errors.CollectiveError | None:
        """See `SynchronousExtended.backend_failure`."""
        return self._watchdog.failure if error is None else self._watchdog.find_cause(error)

    def sum_over_replicas(
        self, per_replica: Sequence[Sequence[Value]], name: str = "sum", counts_step: bool = False
    ) -> list[list[Value]]:
        """See `SynchronousExtended.sum_over_replicas`."""
        if self._host is None:
            return super().sum_over_replicas(per_replica, name, counts_step)
        return self._all_reduce.sum_on_devices(per_replica, self._communication_options)

    def gather_rows(self, per_replica: Sequence[Sequence[tf.IndexedSlices]], name: str) -> Sequence[Any]:
        """See `SynchronousExtended.gather_rows`."""
        if self._host is None or not all(can_gather(parts[0]) for parts in per_replica):
            return super().gather_rows(per_replica, name)
        arguments = self._operations, self._communication_options, per_replica, self.worker_devices
        return self._watchdog.watch(self._host, per_replica, lambda: gather_on_devices(*arguments))


def select_implementation(
    options: compat.CommunicationOptions,
) -> tf.distribute.experimental.CommunicationImplementation:
    """Resolves `AUTO`, for which TensorFlow never selects NCCL. NCCL does not support GPUs that are split."""
    has_whole_gpus = 0 < len(tf.config.get_visible_devices("GPU")) == local_devices.num_logical("GPU")
    if options.implementation == _Implementation.AUTO and has_whole_gpus:
        return _Implementation.NCCL
    return options.implementation


def _replica_devices() -> tuple[str, int]:
    kind = "GPU" if local_devices.num_logical("GPU") else "CPU"
    return kind, local_devices.num_logical(kind)


def _agree_on_servers(cluster: ClusterSpecification, group: ProcessGroup) -> ClusterSpecification:
    """Checks that all workers have the same devices, and returns the cluster with a new port for each worker."""
    reserved = ReservedPorts(1)
    reserved.release()
    kind, count = _replica_devices()
    own = {"task": str(cluster.task), "devices": f"{count} {kind}", "port": reserved.ports[0]}
    records = task_comparison.gather(group, {**own, **preflight.context()}, name="tensorflow/servers")
    jobs: dict[str, list[str]] = {}
    for task, record in zip(cluster.training_tasks, records, strict=True):
        host = cluster.address_of(task).rpartition(":")[0]
        jobs.setdefault(task.type, []).append(f"{host}:{record.pop('port')}")
    check_records(records)
    return ClusterSpecification.from_jobs(
        jobs, task=cluster.task, environment=cluster.environment, rpc_layer=cluster.rpc_layer
    )
