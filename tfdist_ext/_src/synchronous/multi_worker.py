"""How do the devices of many hosts train together?"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Literal

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.addresses import spans_hosts
from tfdist_ext._src.cluster.discovery import mpirun
from tfdist_ext._src.cluster.discovery.resolver import resolve_workers
from tfdist_ext._src.cluster.host import cpus, downloads
from tfdist_ext._src.cluster.host.gpus import take_own_gpus
from tfdist_ext._src.cluster.lifecycle import elastic_launch, mpi_session
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.collectives.compression import TopK
from tfdist_ext._src.collectives.elastic.options import Elastic
from tfdist_ext._src.collectives.transport.addresses import Address
from tfdist_ext._src.sharding.worker_layout import Layout
from tfdist_ext._src.synchronous import backends, process_groups, tensorflow_collectives, worker_gpus
from tfdist_ext._src.synchronous.elastic import setup as elastic_setup
from tfdist_ext._src.synchronous.elastic.extended import ElasticExtended
from tfdist_ext._src.synchronous.elastic.hooks import ElasticHooks
from tfdist_ext._src.synchronous.gpu_memory import let_memory_grow
from tfdist_ext._src.synchronous.mirrored import next_collective_key_base
from tfdist_ext._src.synchronous.multi_worker_extended import MultiWorkerExtended
from tfdist_ext._src.synchronous.pacing import request as share_requests
from tfdist_ext._src.synchronous.pacing.pacing import Pacing
from tfdist_ext._src.synchronous.strategy import SynchronousStrategy
from tfdist_ext._src.synchronous.tables.plain_tables import TableSharding


class MultiWorkerMirroredStrategy(SynchronousStrategy, tf.distribute.MultiWorkerMirroredStrategy):
    """Synchronous training on many hosts; a drop-in for `tf.distribute.MultiWorkerMirroredStrategy`.

    Runs on: the chief and every worker, with the same script. Training is data-parallel and matches a single device
    on the same global batches.

    Args:
        cluster_resolver: A `tf.distribute.cluster_resolver.ClusterResolver` or `tfdist_ext.cluster.
            ClusterSpecification`. By default TF_CONFIG, else the tasks of `mpirun` or `srun`, else one task.
        communication_options: `tf.distribute.experimental.CommunicationOptions`. `bytes_per_pack` is the size of a
            message (by default TFDIST_EXT_BUCKET_BYTES, else 4 MiB, or less for CPUs on several hosts),
            `timeout_seconds` the deadline of a collective (by default 600, or three peer timeouts if that is
            longer); `implementation=NCCL` chooses `all_reduce="tensorflow"`, where `AUTO` means NCCL if each replica
            has a physical GPU of its own.
        all_reduce: The all-reduce implementation: "ring" (this package's), "tensorflow" (TensorFlow's collectives,
            configured by `communication_options`) or "mpi" (through mpi4py). None selects TFDIST_EXT_ALL_REDUCE, else
            "tensorflow" if all workers have GPUs and share none, else "mpi" under `mpirun` without TF_CONFIG, else
            "ring".
        compression: `tfdist_ext.TopK` sends the largest entries of each gradient and carries the rest over to later
            steps, which changes the results. Requires the ring or MPI, and has no effect with one task.
        transfer_dtype: "bfloat16" or "float16" rounds gradients for transfer and adds them in float32, which changes
            the results. Must be the same on all tasks. Requires the ring or MPI, and has no effect with one task.
        shard_optimizer: Whether each data-parallel worker holds and updates only its part of the optimizer's state
            (ZeRO stage 1). Results are unchanged.
        shard_weights: Whether each worker holds only its part of the weights, gradients and optimizer state of any
            model, and gathers each weight while it is in use (ZeRO stage 3). Results are unchanged. Requires one
            device per worker, and cannot be combined with `layout` or `compression`.
        shard_tables: Whether each worker holds only its rows of every `keras.layers.Embedding` table of 1 MiB or more,
            and of its optimizer state. A step transfers the rows that it looks up, and gathers a table only if it
            reads all of it. Results are unchanged. Tables with a regularizer, a constraint or LoRA are left out.
            Requires an elementwise optimizer, and cannot be combined with `layout`.
        layout: A `tfdist_ext.Layout` that splits the model over workers. By default, each worker holds all of it.
        elastic: A `tfdist_ext.Elastic` that lets training continue while workers fail and return. By default, the
            limits of `tfdist-ext run --elastic`, if any.
        shares: How Keras' loops divide each batch among the workers, which changes only the rounding: "auto" by their
            measured speed, "even", or in proportion to an integer for each worker, such as `(3, 3, 1)`. The default
            is "auto" for CPUs on several hosts, and "even" otherwise. Only even and fixed shares repeat bit for bit.
        match_single_device: Whether `BatchNormalization` uses the statistics of the global batch, text is padded to
            its longest example, and the gradients of repeated embedding IDs stay separate, as on one device. False
            communicates less, but changes the results. It also turns off the checks of the functions that
            `strategy.run` receives, which then mean what they do in `tf.distribute`.
        cluster_secret: String shared by all tasks that enables encryption and authentication. Required if any
            address is not loopback. Defaults to TFDIST_EXT_CLUSTER_SECRET.
        insecure: Whether to allow connections to other hosts without a secret. A secret in the environment is still
            used. TFDIST_EXT_TRUSTED_NETWORK=1 has the same effect.
        on_mismatch: "error", or "warn" to continue when tasks have different versions, scripts or seeds.
        start_timeout_seconds: How long to wait for all tasks at the start; by default
            TFDIST_EXT_START_TIMEOUT_SECONDS, else 120.
        peer_timeout_seconds: How long to wait for a frozen or unreachable task. Defaults to
            TFDIST_EXT_PEER_TIMEOUT_SECONDS, else 60 between hosts, and 5 on one host or in an elastic job. A closed
            connection is detected immediately.

    Raises:
        ValueError: An argument is invalid, more than one of `compression`, `transfer_dtype` and TensorFlow's
            collectives is requested, or NCCL is requested for replicas that share a GPU.
        ClusterSpecError: TF_CONFIG describes no usable cluster, or MPI does not have one rank for each worker.
        ImportError: MPI is required, and mpi4py or the MPI library is missing.
        StartupTimeoutError: A task did not start in time.
        ConfigurationMismatchError: Two tasks differ in a setting that affects the result.
        AuthenticationError: The cluster spans hosts and has no secret or uses TensorFlow's collectives or MPI, and
            `insecure` is not set.
        RuntimeError: A visible GPU cannot be used, or TensorFlow's collectives or MPI cannot start in this process.

    Example:
        >>> strategy = MultiWorkerMirroredStrategy()      # Without TF_CONFIG: one task.
        >>> strategy.extended.num_workers
        1

    References:
        Patarasuk and Yuan, "Bandwidth Optimal All-reduce Algorithms for Clusters of Workstations", 2009 (the ring).
    """

    def __init__(
        self,
        cluster_resolver=None,
        communication_options=None,
        *,
        all_reduce: str | None = None,
        compression: TopK | None = None,
        transfer_dtype: str | None = None,
        shard_optimizer: bool = False,
        shard_weights: bool = False,
        shard_tables: bool = False,
        layout: Layout | None = None,
        elastic: Elastic | None = None,
        shares: str | Sequence[int] | None = None,
        match_single_device: bool = True,
        cluster_secret: str | None = None,
        insecure: bool = False,
        on_mismatch: Literal["error", "warn"] = "error",
        start_timeout_seconds: float | None = None,
        peer_timeout_seconds: float | None = None,
    ):
        compat.check_versions()
        self.train_keras_models()
        downloads.install()
        communication_options = _checked_options(communication_options)
        self.transfer_dtype = _checked_transfer_dtype(transfer_dtype, compression)
        request = _request(all_reduce, communication_options, compression, transfer_dtype)
        if start_timeout_seconds is None:
            start_timeout_seconds = environment.start_timeout_seconds(default=120.0)
        cluster = resolve_workers(cluster_resolver, request.named == backends.MPI, start_timeout_seconds)
        layout = _checked_layout(
            layout, shard_optimizer, shard_weights, shard_tables, cluster.world_size, compression
        )
        shares = share_requests.checked(shares, cluster.world_size)
        take_own_gpus()
        let_memory_grow()
        if cluster.world_size > 1 and (cpus.num_cpus() <= 2 or environment.variable(cpus.INTRA_OP) == "1"):
            compat.stop_idle_threads_from_spinning()  # They would take the CPUs from the threads that have work.
        is_of_mpirun, has_gpus = (
            mpirun.job_of(cluster) is not None,
            bool(tf.config.get_visible_devices("GPU")),
        )
        choose = functools.partial(request.choose, num_workers=cluster.world_size, is_of_mpirun=is_of_mpirun)
        backend, fallback = choose(has_gpus=has_gpus), choose(has_gpus=False)
        protect = functools.partial(
            backends.protection, cluster=cluster, secret=cluster_secret, insecure=insecure
        )
        secret, is_open = protect(backend, is_final=backend == fallback)
        may_resize = elastic is not None or elastic_launch.requested() is not None
        peer_timeout_seconds = _peer_timeout_seconds(peer_timeout_seconds, cluster, is_elastic=may_resize)
        # A collective must outlast an outage, and the recovery of TCP, which can take as long again.
        timeout_seconds = max(process_groups.DEFAULT_TIMEOUT_SECONDS, 3 * peer_timeout_seconds)
        options = process_groups.Options(
            secret=secret,
            insecure=is_open,
            on_mismatch=on_mismatch,
            start_timeout_seconds=start_timeout_seconds,
            peer_timeout_seconds=peer_timeout_seconds,
            timeout_seconds=communication_options.timeout_seconds or timeout_seconds,
        )
        elastic = elastic_setup.options_to_regroup(
            elastic,
            cluster.world_size,
            {
                "TensorFlow's collectives": backend == backends.TENSORFLOW,
                "MPI": backend == backends.MPI or is_of_mpirun,
                "`shard_optimizer`": shard_optimizer,
                "`shard_weights`": shard_weights,
                "`shard_tables`": shard_tables,
                "`layout`": layout.workers_per_copy > 1,
                "`compression`": compression,
                "`transfer_dtype`": transfer_dtype,
            },
        )
        if elastic is None and cluster.world_size > 1:
            backend, allows_nccl = _agreed_backend(backend, fallback, request, cluster, options, protect)
            if backend == backends.TENSORFLOW and not allows_nccl:
                communication_options = _without_nccl(communication_options)
        compared = {
            "layout": str(layout),
            "shard_optimizer": bool(shard_optimizer),
            "shard_weights": bool(shard_weights),
            "shard_tables": bool(shard_tables),
            "match_single_device": bool(match_single_device),
            "shares": str(shares),
        }
        join = functools.partial(_join, backend, options, compared)
        self._collective_key_base = next_collective_key_base()
        extended: MultiWorkerExtended
        if elastic is not None:
            settings = elastic_setup.Settings(
                elastic=elastic, shares=str(shares), **dataclasses.asdict(options)
            )
            self.elastic_job = job = elastic_setup.join(cluster, settings)
            self.keras_hooks = ElasticHooks(self, job)
            extended = ElasticExtended(self, cluster, communication_options, job)
        elif backend == backends.TENSORFLOW:
            extended = tensorflow_collectives.TensorFlowCollectivesExtended(
                self, cluster, communication_options, join, layout, shard_optimizer, shard_weights
            )
        else:
            extended = MultiWorkerExtended(
                self,
                cluster,
                communication_options,
                join,
                compression,
                self.transfer_dtype,
                layout,
                shard_optimizer,
                shard_weights,
            )
        if shard_tables and extended.groups.world is not None:
            extended.features = [TableSharding(extended.groups.world), *extended.features]
        extended.may_resize = may_resize
        extended.match_single_device = bool(match_single_device)
        restarts_smaller = may_resize and elastic is None
        extended.pacing = _pacing(extended, cluster, shares, backend, compression, restarts_smaller)
        tf.distribute.Strategy.__init__(self, extended)
        if cluster_resolver is None:
            self.note_that_it_was_made_alone()
        self.tell_that_it_was_made(
            extended.task_name, {"worker": cluster.world_size}, num_replicas=self.num_replicas_in_sync
        )
        extended.log_placement()

    def next_input_number(self) -> int:
        """Returns the number of the next iterator; the same on all workers."""
        return self.extended.membership.next_input_number()

    @property
    def own_arrays(self):
        """What this worker has not yet sent of compressed gradients; see `SavableStrategy`."""
        return self.extended.compression_residuals

    def restore_own_arrays(self, values) -> None:
        """See `SavableStrategy`."""
        self.extended.restore_compression_residuals(values)


def _peer_timeout_seconds(given: float | None, cluster: ClusterSpecification, *, is_elastic: bool) -> float:
    if given is not None:
        if not 0 < given < math.inf:
            raise ValueError(
                f"Argument `peer_timeout_seconds` must be a positive number; received {given!r}."
            )
        return given
    if (
        not is_elastic
        and cluster.world_size > 1
        and spans_hosts(map(cluster.address_of, cluster.training_tasks))
    ):
        return environment.peer_timeout_seconds(environment.DEFAULT_PEER_TIMEOUT_BETWEEN_HOSTS_SECONDS)
    return environment.peer_timeout_seconds(environment.DEFAULT_PEER_TIMEOUT_SECONDS)


def _checked_layout(
    layout: Layout | None,
    shard_optimizer: bool,
    shard_weights: bool,
    shard_tables: bool,
    num_workers: int,
    compression: TopK | None,
) -> Layout:
    if not isinstance(layout, Layout | None):
        raise ValueError(f"Argument `layout` must be a `tfdist_ext.Layout` or None; received {layout!r}.")
    layout = layout or Layout()
    if compression and (shard_optimizer or shard_weights or layout.workers_per_copy > 1):
        raise ValueError(
            "Argument `compression` is unsupported with `shard_optimizer`, `shard_weights` and tensor or pipeline "
            'parallelism. Remove it, or pass `transfer_dtype="bfloat16"` instead.'
        )
    if shard_weights and layout.workers_per_copy > 1:
        raise ValueError(
            f"Argument `shard_weights` is unsupported with {layout}, which divides the weights in another way. Remove "
            "`layout`, or pass `shard_optimizer=True` instead of `shard_weights`."
        )
    layout = dataclasses.replace(layout, data=layout.num_copies(num_workers))
    if shard_tables and layout.workers_per_copy > 1:
        raise ValueError(
            f"Argument `shard_tables` is unsupported with {layout}. Remove it; under tensor parallelism, use "
            "`VocabularyParallelEmbedding`."
        )
    return layout


def _agreed_backend(
    preferred: str,
    fallback: str,
    request: backends.Request,
    cluster: ClusterSpecification,
    options: process_groups.Options,
    protect: Callable[[str], object],
) -> tuple[str, bool]:
    """Returns the backend that suits the GPUs of all workers, and whether it may use NCCL."""
    if preferred == backends.TENSORFLOW:
        tensorflow_collectives.TensorFlowCollectivesExtended.check_usable(cluster)
    elif preferred == backends.MPI:
        mpi_session.check_usable()
    decision = worker_gpus.agree(process_groups.join(cluster, fallback, options).group, preferred, request)
    backend = preferred if decision.uses_tensorflow else fallback
    if preferred != fallback and backend != backends.RING:
        protect(backend)
    return backend, decision.allows_nccl


def _pacing(
    extended: MultiWorkerExtended,
    cluster: ClusterSpecification,
    shares: str | tuple[int, ...] | None,
    backend: str,
    compression: TopK | None,
    restarts_smaller: bool,
) -> Pacing:
    request = share_requests.decide(
        shares,
        num_workers=cluster.world_size,
        num_hosts=extended.process_group.hosts.count if extended.process_group else 1,
        unsupported={
            "`layout`": extended.groups.layout.workers_per_copy > 1,
            "elastic workers that restart, because their number changes": restarts_smaller
            and isinstance(shares, tuple),
        },
        unmeasured={"TensorFlow's collectives": backend == backends.TENSORFLOW},
        inexact={
            "`match_single_device=False`": not extended.match_single_device,
            "`compression`": compression,
        },
    )
    tasks = cluster.training_tasks if request.measures else ()
    return Pacing(extended, request, [Address.parse(cluster.address_of(task)).host for task in tasks])


def _join(
    backend: str,
    options: process_groups.Options,
    compared: dict[str, object],
    cluster: ClusterSpecification,
) -> process_groups.GroupMembership:
    if uses_mpi := backend == backends.MPI:
        mpi_session.check_usable()
    membership = process_groups.join(cluster, backend, options)
    membership.require_equal(**compared, mpi=uses_mpi)
    return membership.over_mpi(options) if uses_mpi else membership


def _without_nccl(options: compat.CommunicationOptions) -> compat.CommunicationOptions:
    ring = tf.distribute.experimental.CommunicationImplementation.RING
    return compat.CommunicationOptions(options.bytes_per_pack, options.timeout_seconds, ring)


def _request(
    all_reduce: str | None,
    options: compat.CommunicationOptions,
    compression: TopK | None,
    transfer_dtype: str | None,
) -> backends.Request:
    if not isinstance(compression, TopK | None):
        raise ValueError(
            f"Argument `compression` must be a `tfdist_ext.TopK` or None; received {compression!r}. Try "
            "`tfdist_ext.TopK(fraction=0.01)`."
        )
    return backends.Request(
        all_reduce=all_reduce,
        default=environment.variable(mpirun.ALL_REDUCE) or None,
        asks_for_nccl=options.implementation == tf.distribute.experimental.CommunicationImplementation.NCCL,
        compresses=compression is not None,
        rounds=transfer_dtype is not None,
    )


def _checked_transfer_dtype(name: str | None, compression: TopK | None) -> tf.DType | None:
    if name is None:
        return None
    if name not in ("bfloat16", "float16"):
        raise ValueError(
            f'Argument `transfer_dtype` must be "bfloat16", "float16" or None; received {name!r}.'
        )
    if compression is not None:
        raise ValueError("Arguments `transfer_dtype` and `compression` cannot be combined. Pass one of them.")
    return tf.as_dtype(name)


def _checked_options(options):
    if options is None:
        return compat.CommunicationOptions()
    if not isinstance(options, compat.CommunicationOptions):
        raise ValueError(
            "Argument `communication_options` must be a tf.distribute.experimental.CommunicationOptions; "
            f"received {type(options).__name__}."
        )
    return options
