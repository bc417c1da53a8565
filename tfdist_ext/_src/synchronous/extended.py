"""What do the two synchronous strategies do the same way?

The mixin sits between a public strategy and TensorFlow's extended object. It decides how a function runs on
the local replicas, how variables are created and updated, and how a dataset becomes a distributed one.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.collectives import buckets
from tfdist_ext._src.collectives import local as local_sums
from tfdist_ext._src.collectives.future import StreamAbandoned
from tfdist_ext._src.data.replicas import datasets_of_functions, distributed_dataset, leaders_batches
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext._src.step.keras import custom_tapes
from tfdist_ext._src.step.plan import Communicates
from tfdist_ext._src.synchronous import custom_loops, local_devices
from tfdist_ext._src.synchronous.features import BatchStatistics, StepFeature
from tfdist_ext._src.synchronous.gradients.compressed_sums import CompressedSums
from tfdist_ext._src.synchronous.gradients.routes import Exact, Occurrences, OccurrencesByRows, Route
from tfdist_ext._src.synchronous.gradients.squares import Squares
from tfdist_ext._src.synchronous.metric_variable import MetricVariable
from tfdist_ext._src.synchronous.pacing.pacing import Pacing
from tfdist_ext._src.synchronous.steps.step_times import LinkTimes
from tfdist_ext._src.synchronous.tables.lookups import BatchedLookups, sharing_exchanges
from tfdist_ext._src.synchronous.worker_groups import WorkerGroups


class MirroredVariable(compat.MirroredVariable, compat.ScalarConversions):
    """TensorFlow's mirrored variable that also answers `int()` and `float()`, as `optimizer.iterations` needs it."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        custom_loops.note_new_variable()

    def _update_replica(self, update_fn: Any, value: Any, **kwargs: Any) -> Any:
        custom_loops.check_assignment(self, value)
        return super()._update_replica(update_fn, value, **kwargs)

    def __getitem__(self, key):
        def assign(value, name=None):
            for copy in self.values:
                copy[key].assign(value)
            return self

        result = super().__getitem__(key)
        # Outside of replicas, TensorFlow assigns to the slice of the first copy only.
        if not tf.distribute.has_strategy() or tf.distribute.in_cross_replica_context():
            result.assign = assign
        return result


_VARIABLE_CLASSES = {
    **compat.variable_class_mapping,
    tf.VariableSynchronization.ON_WRITE: MirroredVariable,
    tf.VariableSynchronization.ON_READ: MetricVariable,
}


def requested_pack_bytes(options: compat.CommunicationOptions) -> int | None:
    """Returns the size from which gradients are sent, if the options or the environment set it."""
    return options.bytes_per_pack or environment.bucket_bytes()


def pack_bytes(options: compat.CommunicationOptions) -> int:
    """Returns the requested size from which gradients are sent, or the default."""
    return requested_pack_bytes(options) or buckets.DEFAULT_BYTES_PER_PACK


# A type checker sees the mixins on top of what they are mixed into.
_Extended: Any = compat.MirroredExtended if TYPE_CHECKING else object


class SynchronousExtended(_Extended):
    """Mixin over TensorFlow's `MirroredExtended`; see the module docstring."""

    _updating_replica: int | None = None
    _creates_plain_variables = False
    process_group: Any = None
    groups = WorkerGroups()
    lookups: StepFeature = BatchedLookups()
    # What takes part in each step, outermost first.
    features: Sequence[StepFeature] = (lookups, BatchStatistics())
    shards_optimizer = False
    compressed_sums: CompressedSums | None = None
    # Whether Python input is known to be meant as the same on all workers, so that the leader's batches can be used.
    follows_leaders_input = False
    # Returns whether a script may give each worker its own shard, which the leader's must not replace. A collective.
    may_have_sharded_input = staticmethod(lambda: False)
    match_single_device = False
    # Whether workers can be absent, and a step that loses one is repeated.
    regroups = False
    # Whether the loss of another worker only raises an error in this one, whose variables stay usable.
    outlives_peers = False
    # Whether the job may continue on another number of workers.
    may_resize = False
    # The size of the global batch that is being traced, if it is static although those of the replicas are not.
    static_batch_size: int | None = None
    # The pack size of TensorFlow's collectives if they sum the gradients, else 0.
    bytes_per_device_pack = 0
    # A short description of the all-reduce implementation.
    backend: str = "local sum"

    @property
    def prefetches_to_devices(self) -> bool:
        """Whether input is worth copying to the replicas' devices ahead of the step."""
        return local_devices.num_gpus_among(self.worker_devices) > 0

    def log_placement(self) -> None:
        """Logs the devices and the all-reduce implementation."""
        logging.info(
            "%s is worker %d of %d, with replicas on %s; all-reduce: %s.",
            self.task_name, self.worker_index, self.num_workers,
            ", ".join(local_devices.short_names(self.worker_devices)), self.backend,
        )  # fmt: skip
        if (model := self.groups.model) is not None:
            logging.info(
                "Under %s, %s hold one copy of the model.",
                self.groups.layout,
                ", ".join(model.group.task_names),
            )

    def backend_failure(self, error: tf.errors.OpError | None = None) -> errors.CollectiveError | None:
        """Returns why TensorFlow's collectives failed, if they did and, given an `error`, caused it."""
        return None

    # --- Who am I among the replicas? ---------------------------------------------------------------------
    @property
    def data_group(self) -> Any:
        """The `ProcessGroup` of the workers that divide each global batch, or None if there is only one."""
        return self.groups.data and self.groups.data.group

    @property
    def num_workers(self) -> int:
        """Number of worker processes that divide each global batch."""
        return self.data_group.size if self.data_group else 1

    @property
    def worker_index(self) -> int:
        """Rank of this process among the workers that divide each global batch."""
        return self.data_group.rank if self.data_group else 0

    @property
    def communicates(self) -> bool:
        """Whether a step involves other replicas or other parts of the model."""
        return self._num_replicas_in_sync > 1 or self.groups.model is not None

    def replica_id_of(self, local_replica: int) -> int:
        """Returns the sub-batch of the global batch that a local replica computes."""
        return local_replica * self.num_workers + self.worker_index

    @property
    def task_name(self) -> str:
        """Name of this process among the workers."""
        group = self.process_group
        return group.task_names[group.rank] if group else "worker:0"

    @property
    def is_leader(self) -> bool:
        """The strategy's `is_leader`."""
        return self._container_strategy().is_leader

    @property
    def timed_group(self) -> Any:
        """The `ProcessGroup` whose connections are timed, or None."""
        return self.process_group

    def take_link_times(self) -> LinkTimes:
        """Returns when this worker talked to others since the last call."""
        return LinkTimes()

    def exchange_input(self, stream: str, record):
        """Shows a record about this worker's input to all workers.

        Args:
            stream: Name of the iterator; the same on all workers.
            record: int64 array `[n]`.

        Returns:
            List of the workers' records, or None once this worker dropped its iterator: nobody needs them.

        Raises:
            PeerInputError: Another worker's input failed, or it left the loop.
        """
        group = self.data_group
        try:
            return group.all_gather(record, name=stream, stream=stream)
        except StreamAbandoned as abandoned:
            if abandoned.task == group.task_names[group.rank]:
                return None
            reason = (
                f"its input failed: {abandoned.reason}" if abandoned.reason else "it stopped iterating early"
            )
            me = group.task_names[group.rank]
            error = errors.PeerInputError(
                f"{abandoned.task} no longer reads the dataset that {me} is reading: {reason}."
                + ("" if abandoned.reason else group.lines.compare(abandoned.task)),
                task=abandoned.task,
                collective=stream,
                step=group.step,
            )
            self._container_strategy().note_failure(error)
            raise error from None
        except Exception as error:
            self._container_strategy().note_failure(error)
            raise

    @property
    def local_replica_ids(self) -> tuple[int, ...]:
        """Slots of the replicas of this process."""
        return tuple(self.replica_id_of(i) for i in range(len(self.worker_devices)))

    def sum_over_replicas(self, per_replica, name: str = "sum", counts_step: bool = False) -> list:
        """Sums values over all replicas of all workers.

        Runs on: every worker, in cross-replica context.

        Args:
            per_replica: For each value the list of the local replicas' tensors or `tf.IndexedSlices`.
            name: Name for messages.
            counts_step: True where the call is one training step.

        Returns:
            For each value the list of the sum's copies on the local replicas.
        """
        raise NotImplementedError

    def gather_rows(self, per_replica: Sequence[Sequence[tf.IndexedSlices]], name: str) -> Sequence[Any]:
        """Like `sum_over_replicas` for sparse values, but keeps repeated rows. A result may lack the local copies."""
        own = list(map(local_sums.sum_replicas, per_replica))
        return own if self.groups.data is None else self.groups.data.gather_rows(own, name)

    @property
    def added_routes(self) -> Sequence[Route]:
        """The routes that precede `gradient_routes`."""
        if not self.match_single_device or self._num_replicas_in_sync == 1:
            return []
        host, has_gpus = self.groups.data, local_devices.num_gpus_among(self.worker_devices) > 0
        squares = [] if host is None or has_gpus or self.groups.model is not None else [Squares(host)]
        return [OccurrencesByRows(), *squares, Occurrences(self.gather_rows)]

    @property
    def gradient_routes(self) -> Sequence[Route]:
        """How the values of a step are summed, in the order of the collectives. The last route takes everything."""
        return [Exact(self.sum_over_replicas)]

    @functools.cached_property
    def pacing(self) -> Pacing:
        """The shares of Keras' loops."""
        return Pacing(self)

    def shares_of_single_batch(self) -> Shares:
        """Returns the division of a batch which each worker was given whole."""
        return self.pacing.base

    def replica_for_whole_batch(self, rows: tf.Tensor) -> tf.Tensor | int:
        """Returns the replica that computes a batch which cannot be divided, given the rows of each."""
        return 0

    # --- Running a function on every local replica ---------------------------------------------------------
    def _use_merge_call(self):
        if self._updating_replica is not None:
            return False
        replica = replica_state.current_replica()
        if replica is not None and replica.guarded:
            raise Communicates
        return True

    def _call_for_each_replica(self, fn, args, kwargs):
        if len(self.worker_devices) > 1:
            with sharing_exchanges():
                return compat.call_for_each_replica_in_threads(self._container_strategy(), fn, args, kwargs)
        # One local replica needs no thread: merge_call then also works inside tf.cond and nested functions.
        kwargs = kwargs or {}
        context = compat.ReplicaContext(
            self._container_strategy(), replica_id_in_sync_group=self._get_replica_id_in_sync_group(0)
        )
        with context, tf.device(self.worker_devices[0]):
            return fn(*compat.select_replica(0, args), **compat.select_replica(0, kwargs))

    @contextlib.contextmanager
    def _updating(self, local_replica: int):
        self._updating_replica = local_replica
        try:
            with compat.UpdateContext(local_replica), tf.device(self.worker_devices[local_replica]):
                yield
        finally:
            self._updating_replica = None

    def update_each_local_replica(self, update) -> list:
        """Calls `update(i)` once for each local replica i; variables are then that replica's components.

        Runs on: every worker, in cross-replica context.
        """
        results = []
        with replica_state.outside_of_replica():
            for local_replica in range(len(self.worker_devices)):
                with self._updating(local_replica):
                    results.append(update(local_replica))
        return results

    def _update(self, var, fn, args, kwargs, group):
        custom_tapes.check_update(var)
        local = self._updating_replica
        if local is None:
            return super()._update(var, fn, args, kwargs, group)
        component = var.values[local] if isinstance(var, compat.DistributedVariable) else var
        with tf.device(component.device):
            return fn(component, *compat.select_replica(local, args), **compat.select_replica(local, kwargs))

    # --- Variables --------------------------------------------------------------------------------------------
    @contextlib.contextmanager
    def _creating_plain_variables(self):
        """Lets variables be those of this worker alone, on one device and mirrored nowhere."""
        self._creates_plain_variables = True
        try:
            yield
        finally:
            self._creates_plain_variables = False

    def make_own_variable(self, value, name: str, device: str) -> tf.Variable:
        """Makes a variable of this process alone, outside of any graph.

        Args:
            value: NumPy array.
            name: Its name.
            device: Its device.
        """
        with tf.init_scope(), self._creating_plain_variables(), tf.device(device):
            return tf.Variable(value, trainable=False, name=name)

    def _create_variable(self, next_creator, **kwargs):
        colocate_with = kwargs.pop("colocate_with", None)
        if self._creates_plain_variables:
            return next_creator(**kwargs)
        if isinstance(colocate_with, compat.SingleDevice):
            with tf.device(colocate_with.device):
                return next_creator(**kwargs)
        devices = self._devices if colocate_with is None else compat.devices_of(colocate_with)
        if kwargs.get("aggregation") == tf.VariableAggregation.MEAN and not _is_float(kwargs):
            # TensorFlow refuses to average integers. Replicas that count the same thing agree; the first speaks.
            kwargs["aggregation"] = tf.VariableAggregation.ONLY_FIRST_REPLICA

        def create_components(**kwargs):
            components: list = []
            for local, device in enumerate(devices):
                with tf.device(device):
                    primary = components[0] if components else None
                    kwargs["initial_value"] = self._get_variable_creator_initial_value(
                        replica_id=local, device=device, primary_var=primary, **kwargs
                    )
                    if primary is not None:
                        # The trailing slash makes the name absolute, as in TensorFlow's own strategy.
                        kwargs["name"] = f"{primary.name.split(':')[0]}/replica_{local}/"
                    components.append(next_creator(**kwargs))
            return components

        return compat.create_mirrored_variable(
            self._container_strategy(),
            create_components,
            _VARIABLE_CLASSES,
            compat.variable_policy_mapping,
            **kwargs,
        )

    # --- Input ----------------------------------------------------------------------------------------------------
    def _experimental_distribute_dataset(self, dataset, options):
        _refuse_per_replica_pipelines(options)
        distributed = distributed_dataset.from_global_dataset(dataset, self._container_strategy())
        if self.follows_leaders_input and not self.may_have_sharded_input():
            distributed = leaders_batches.follow(dataset, distributed, self._container_strategy())
        distributed.source_datasets = [dataset]
        original = weakref.proxy(distributed)

        def distribute_alike(other):
            alike = self._experimental_distribute_dataset(other, options)
            alike.follow(original.live_shares)
            return alike

        distributed.distribute_alike = distribute_alike
        distributed.fetch_to_device = options is not None and options.experimental_fetch_to_device
        return distributed

    def _distribute_datasets_from_function(self, dataset_fn, options):
        sources = []

        def create(context):
            sources.append(dataset_fn(context))
            return sources[-1]

        if _asks_for_per_replica_pipelines(options):
            distributed = datasets_of_functions.from_function_of_replicas(create, self._container_strategy())
        else:
            distributed = datasets_of_functions.from_function(create, self._container_strategy())
        distributed.source_datasets = sources
        distributed.fetch_to_device = options is not None and options.experimental_fetch_to_device
        return distributed


def _is_float(variable_arguments) -> bool:
    dtype = variable_arguments.get("dtype")
    if dtype is None:
        value = variable_arguments.get("initial_value")
        dtype = getattr(value, "dtype", tf.float32)
    return tf.as_dtype(dtype).is_floating


def _asks_for_per_replica_pipelines(options) -> bool:
    mode = getattr(options, "experimental_replication_mode", None)
    return mode == tf.distribute.InputReplicationMode.PER_REPLICA


def _refuse_per_replica_pipelines(options) -> None:
    if _asks_for_per_replica_pipelines(options):
        raise NotImplementedError(
            "Argument `options.experimental_replication_mode=PER_REPLICA` needs a function: call "
            "`strategy.distribute_datasets_from_function(dataset_fn, options)`. A dataset is read by one "
            "pipeline per worker (PER_WORKER, the default)."
        )
