"""How is a cluster with parameter servers plugged into tf.distribute?

Only the chief runs the program: it makes variables on the ps and sends traced functions to the workers. A ps or a
worker that makes the strategy serves until the chief's process ends, and then ends itself.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from logging import LogRecord
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.base.contracts import SavableStrategy, StopSignal
from tfdist_ext._src.checkpoint.copies import hosts as copy_hosts
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery.resolver import as_tf_resolver, resolve_for_parameter_servers
from tfdist_ext._src.cluster.lifecycle import task_exit
from tfdist_ext._src.cluster.security import protection
from tfdist_ext._src.cluster.servers import control
from tfdist_ext._src.cluster.servers.reachability import outlast_outages, wait_for_tasks
from tfdist_ext._src.cluster.servers.shutdown import tell_of_shutdown_at_exit
from tfdist_ext._src.cluster.servers.stopping import stop_all_at_exit, watch_servers
from tfdist_ext._src.collectives.elastic.options import Elastic
from tfdist_ext._src.parameter_server import (
    arguments,
    chief_input,
    elastic_setup,
    evaluator,
    keras_loop,
    policy_choice,
)
from tfdist_ext._src.parameter_server.connection import check_tasks, connect, protect, require_one_cluster
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.engine.active_workers import ActiveWorkers
from tfdist_ext._src.parameter_server.engine.driver import Driver
from tfdist_ext._src.parameter_server.engine.worker_threads import WorkerThreads
from tfdist_ext._src.parameter_server.program.worker_capture import WorkerCapture
from tfdist_ext._src.parameter_server.saved_ledger import SavedLedger
from tfdist_ext._src.parameter_server.serving import exit_task, serve_until_chief_ends
from tfdist_ext._src.parameter_server.update_policies.policies import Synchronous
from tfdist_ext._src.parameter_server.variables import FULL_PS_BYTES, VariablePlacer, device_of_task
from tfdist_ext._src.placement.servers.variables import PlacementTable
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.keras.hooks import HookedStrategy
from tfdist_ext._src.step.loop import loop as loops

_TOO_FEW = ("wait", "shrink", "fail")


@contextlib.contextmanager
def _without_info_of_tensorflow() -> Iterator[None]:
    """Drops this thread's INFO records, which notebooks show. TensorFlow's describe a strategy that is replaced."""
    thread = threading.get_ident()

    def is_shown(record: LogRecord) -> bool:
        return record.levelname != "INFO" or record.thread != thread

    tf.get_logger().addFilter(is_shown)
    try:
        yield
    finally:
        tf.get_logger().removeFilter(is_shown)


class _Applying(threading.local):
    """Whether this thread updates variables directly."""

    now = False


class ParameterServerExtended(compat.ParameterServerExtended):
    """Puts variables on the least loaded ps, and gives `fit` its data as `WorkerDataset`s."""

    def __init__(self, strategy, resolver, variable_partitioner):
        super().__init__(strategy, resolver, variable_partitioner)
        # Workers and their threads belong to the strategy; TensorFlow's own coordinator is not needed for `run`.
        self._allow_run_without_coordinator = True
        full = environment.full_ps_bytes()
        self.placer = VariablePlacer(
            self._num_ps, variable_partitioner, FULL_PS_BYTES if full is None else full
        )
        self._applying = _Applying()
        self.make_driver: Callable[..., Driver] = Driver

    def _set_num_gpus(self) -> None:
        devices = compat.cluster_devices("GPU")
        self.num_gpu_workers = len({device.task for device in devices if device.job == "worker"})
        # A worker runs one replica, however many GPUs its server has.
        self._num_gpus_per_worker = min(1, self.num_gpu_workers)

    @contextlib.contextmanager
    def applying(self):
        """Lets optimizers update variables directly, outside of any replica: there is one sum and one copy."""
        self._applying.now = True
        try:
            with self._container_strategy().scope():
                yield
        finally:
            self._applying.now = False

    @property
    def is_leader(self) -> bool:
        """Whether this task should do what only one task does. True on the chief, which alone runs the program."""
        return self.specification.task.type != "evaluator"

    @property
    def is_applying(self) -> bool:
        """True on a thread that is within `applying`."""
        return self._applying.now

    def _use_merge_call(self):
        return not self.is_applying

    @property
    def num_workers(self) -> int:
        """Number of workers of the cluster."""
        return self._num_workers

    # True while a scheduled step is traced whose updates cannot be deferred.
    bypasses_policy = False

    def _call_for_each_replica(self, fn, args, kwargs):
        if replica_state.current_replica() is None or self.bypasses_policy:
            return super()._call_for_each_replica(fn, args, kwargs)
        # TensorFlow would call `fn` on a new thread, where its gradients bypass the update policy.
        with tf.distribute.ReplicaContext(self._container_strategy(), replica_id_in_sync_group=0):
            return fn(*args, **kwargs)

    def _create_variable(self, next_creator, **kwargs):
        if kwargs.pop("per_worker_variable", False):
            tf.distribute.coordinator.ClusterCoordinator(
                self._container_strategy()
            )  # It creates them on the workers.
            return self._create_per_worker_variable(next_creator, **kwargs)
        return self.placer.create(next_creator, kwargs)

    def _resource_creator_scope(self):
        return compat.table_creators(self._container_strategy())

    def _validate_colocate_with_variable(self, colocate_with_variable):
        if not isinstance(colocate_with_variable, compat.ShardedVariable):
            super()._validate_colocate_with_variable(colocate_with_variable)

    def _experimental_distribute_dataset(self, dataset, options):
        if tf.inside_function():
            return super()._experimental_distribute_dataset(dataset, options)
        loop = loops.current()
        predicts = loop is not None and loop.kind == "predict"
        num_workers = self._container_strategy().max_workers
        if chief_input.stays_on_chief(loop, dataset):
            distributed = WorkerDataset.read_by_chief(dataset, num_workers, chief_input.REASON)
        else:
            distributed = WorkerDataset.from_dataset(dataset, num_workers, predicts)
        distributed.source_datasets = [dataset]
        distributed.distribute_alike = lambda other: self._experimental_distribute_dataset(other, options)
        return self._owned(distributed)

    def _distribute_datasets_from_function(self, dataset_fn, options):
        if tf.inside_function():
            return super()._distribute_datasets_from_function(dataset_fn, options)
        return self._owned(WorkerDataset.from_function(dataset_fn, self._container_strategy().max_workers))

    def _owned(self, dataset: WorkerDataset) -> WorkerDataset:
        dataset.strategy = self._container_strategy()
        return dataset


class ParameterServerStrategy(HookedStrategy, SavableStrategy, tf.distribute.ParameterServerStrategy):
    """Data-parallel, fault-tolerant training with variables on parameter servers (ps).

    Create and compile a model in the strategy's scope. `fit`, `evaluate` and `predict` then run on the workers.
    Each worker computes on one GPU if it has any, and follows `jit_compile`. Updates run on the servers' CPUs.

    Runs on: every task, with the same script. On the chief, the constructor connects to the cluster. On an
    evaluator, the strategy uses one local device. On a ps or worker, the constructor serves until the chief exits
    and then exits the process: with code 0 on success, 81 if the chief raised an exception, 82 if it was lost, and
    83 if it never started. A worker that receives SIGTERM hands back its batches and exits alone, with 143.

    Workers compute pushes of gradients. `update_policy` decides which pushes are applied, when, and at what
    staleness. Dropped pushes are counted in `statistics` and emitted as events. No update is applied while the
    callbacks of `fit` run.

    On loopback, the tasks refuse other users of the host. Beyond it, they use TLS and need a cluster secret, unless the
    network is declared trusted.

    Args:
        cluster_resolver: A `tf.distribute.cluster_resolver.ClusterResolver`, what `tfdist_ext.cluster.in_process`
            returned, or None for TF_CONFIG. With a resolver that has no task, this process is the chief.
        variable_partitioner: One of `tf.distribute.experimental.partitioners`; splits large variables into shards over
            the ps along their first dimension. None keeps each variable whole.
        shard_tables: Whether every `keras.layers.Embedding` table of 1 MiB or more is sharded by rows over all ps, as
            that of a `ShardedEmbedding` is.
        match_single_device: Whether `BatchNormalization` and the padding of text cover a whole `Synchronous` round,
            which one worker then computes, and whether the gradients of repeated IDs stay apart in a table that is not
            sharded. False is faster, and changes the results.
        update_policy: `Synchronous`, `BoundedStaleness` or `Asynchronous`. By default, `fit` uses
            `Synchronous(divide_batch=True)`, whose result is that of one device. `Asynchronous()` is the default of a
            `ClusterCoordinator`, and with the arguments for stale gradients: `fetch_every_steps`, `push_every_steps`,
            `warm_start_steps` and `delay_compensation`.
        requeue_dropped: Whether to recompute the batches of dropped pushes, so that no example is skipped.
        too_few_workers: What `Synchronous` does when fewer workers are alive than its quorum: "wait" (the remaining
            workers compute the missing pushes), "shrink" (reduce the quorum) or "fail" (raise an error).
        worker_timeout_seconds: Timeout for a push, after which another worker computes its batch.
        fetch_every_steps: A worker computes this many batches on one copy of the variables (Downpour's n_fetch).
        push_every_steps: A worker sums the gradients of this many batches into one push (Downpour's n_push).
        local_steps: True lets a worker train its copy in between, by plain SGD with the optimizer's learning rate, as
            Downpour does. Needs `fetch_every_steps` above 1. Tables that are looked up by rows, and variables in
            shards, are pulled for each batch, and stay as they are.
        warm_start_steps: Number of initial updates that use only one worker.
        transfer_dtype: "bfloat16" rounds trainable variables and gradients for transfer, which halves their traffic.
        delay_compensation: `tfdist_ext.DelayCompensation`, or None.
        startup_timeout_seconds: Timeout for all tasks to start. Defaults to TFDIST_EXT_START_TIMEOUT_SECONDS, or
            600. The argument also sets the timeout for a step (600 by default), and that for a frozen or unreachable
            ps or chief (TFDIST_EXT_UNRESPONSIVE_TIMEOUT_SECONDS, else TFDIST_EXT_PEER_TIMEOUT_SECONDS, else 600), so
            both sides of a network partition exit after at most this time.
        elastic: A `tfdist_ext.Elastic`. Workers beyond `max_workers` are spares, `evict` replaces slow workers, and
            training pauses for up to `timeout_seconds` with fewer than `min_workers`. Defaults to the range of
            `tfdist-ext run --elastic`, or else to using every available worker.
        protect_traffic: Whether tasks communicate over TLS that is authenticated with the cluster secret. Requires
            Linux, and the same value on every task. By default it is on if TFDIST_EXT_PROTECT_TRAFFIC is 1, or if an
            address is not loopback and TFDIST_EXT_TRUSTED_NETWORK is not 1. False declares that network trusted:
            anyone who can reach a task can run code in it.
        cluster_secret: Identifies the job: a chief connects only to tasks with the same secret. Protected traffic
            requires one of at least 16 characters. Defaults to TFDIST_EXT_CLUSTER_SECRET.

    Raises:
        AuthenticationError: The secret differs between tasks, protected traffic lacks one, or this system cannot
            close the servers to other users.
        ConfigurationMismatchError: Tasks run different versions of tfdist_ext, or disagree about `protect_traffic`.
        ClusterSpecError: The cluster has no ps or no worker.
        StartupTimeoutError: A task did not start in time.
        ValueError: Arguments that contradict each other.

    Example:
        >>> strategy = ParameterServerStrategy(update_policy=BoundedStaleness(8))  # doctest: +SKIP

    References:
        Dean et al., "Large Scale Distributed Deep Networks", 2012; Chen et al., "Revisiting Distributed Synchronous
        SGD", 2016 (backup workers); Ho et al., "More Effective Distributed ML via a Stale Synchronous Parallel
        Parameter Server", 2013.
    """

    def __init__(
        self,
        cluster_resolver=None,
        variable_partitioner=None,
        *,
        shard_tables: bool = False,
        match_single_device: bool = True,
        update_policy=None,
        requeue_dropped: bool = True,
        too_few_workers: str = "wait",
        worker_timeout_seconds: float = 60.0,
        fetch_every_steps: int = 1,
        push_every_steps: int = 1,
        local_steps: bool = False,
        warm_start_steps: int = 0,
        transfer_dtype: str | None = None,
        delay_compensation=None,
        startup_timeout_seconds: float | None = None,
        elastic: Elastic | None = None,
        protect_traffic: bool | None = None,
        cluster_secret: str | None = None,
    ):
        compat.check_versions()
        compat.shorten_tracebacks()
        self.match_single_device = bool(match_single_device)
        self.requeue_dropped = requeue_dropped
        self.too_few_workers = arguments.one_of("too_few_workers", too_few_workers, _TOO_FEW)
        self.worker_timeout_seconds = arguments.positive("worker_timeout_seconds", worker_timeout_seconds)
        self.fetch_every_steps = arguments.count("fetch_every_steps", fetch_every_steps)
        self.push_every_steps = arguments.count("push_every_steps", push_every_steps)
        self.local_steps = local_steps
        self.warm_start_steps = arguments.count("warm_start_steps", warm_start_steps, at_least=0)
        self.transfer_dtype = arguments.transfer_dtype(transfer_dtype)
        self.delay_compensation = delay_compensation
        self.named_policy = update_policy
        self.update_policy = policy_choice.default(self) if update_policy is None else update_policy
        self.elastic = elastic_setup.resolve(elastic)
        self.active_workers: ActiveWorkers | None = None
        arguments.check_policy(self)
        specification = resolve_for_parameter_servers(cluster_resolver)
        self.specification = specification
        self.runs_alone = False
        self.saved_ledger = SavedLedger()
        # `TrainingCounts` of the last training; whoever trains sets them.
        self.counts: Any = None
        self._version: tf.Variable | None = None
        # What `version_variable` must be, if all went well.
        self.num_steps_applied = 0
        if specification.task.type == "evaluator":
            self._run_alone()
            return
        specification.require_parameter_servers()
        if not specification.jobs.get("worker"):
            raise errors.ClusterSpecError(
                "ParameterServerStrategy needs at least one worker, and the cluster has none. Add a `worker` job to "
                f"TF_CONFIG; the jobs are {', '.join(sorted(specification.jobs))}."
            )
        self._num_workers = len(specification.jobs["worker"])
        self.active_workers = elastic_setup.active_workers(self.elastic, self._num_workers)
        # Refuses here what does not fit the number of workers, and not when training begins.
        self.update_policy.rule(self.max_workers, too_few_workers)
        if specification.task.type in ("ps", "worker"):
            copy_hosts.serve()
            exit_task(
                serve_until_chief_ends(
                    specification,
                    startup_timeout_seconds=startup_timeout_seconds,
                    protect_traffic=protect_traffic,
                    cluster_secret=cluster_secret,
                )
            )
        secret = protection.required_secret(specification, protect_traffic, cluster_secret)
        unresponsive_seconds = environment.unresponsive_timeout_seconds(startup_timeout_seconds)
        require_one_cluster(specification)
        task_exit.watch()
        if cluster_secret is not None:
            control.use_secret(cluster_secret)
        wait_for_tasks(specification, timeout_seconds=environment.seconds_to_start(startup_timeout_seconds))
        protect(
            specification, secret, environment.seconds_to_start(startup_timeout_seconds), unresponsive_seconds
        )
        resolver = as_tf_resolver(specification)
        with _without_info_of_tensorflow():
            super().__init__(resolver, variable_partitioner)
            # Again, with an extended object of ours in place of TensorFlow's.
            tf.distribute.Strategy.__init__(
                self, ParameterServerExtended(self, resolver, variable_partitioner)
            )
        self.extended.placer.shards_tables = bool(shard_tables)
        if specification.address is not None:
            outlast_outages(specification.address, unresponsive_seconds)
        tell_of_shutdown_at_exit(specification)
        self.idle_gpus = check_tasks(specification)
        self.serving_tasks = copy_hosts.serving_tasks(specification)
        self.patience_seconds = startup_timeout_seconds or environment.PATIENCE_SECONDS
        self._threads.members.timeout_seconds = self.worker_timeout_seconds
        self._threads.servers.account.patience_seconds = unresponsive_seconds
        keras_loop.install()
        self.keras_hooks = keras_loop.ParameterServerHooks(self)
        self.tell_that_it_was_made(
            str(specification.task),
            {"worker": self._num_workers, "ps": self._num_ps},
            policy=str(self.update_policy),
        )
        logging.info(
            "Training with %d worker(s) and %d ps under %s.",
            self._num_workers,
            self._num_ps,
            self.update_policy,
        )
        if self.active_workers is not None:
            logging.info(
                "Elastic training uses %d to %d workers.", self.active_workers.min_workers, self.max_workers
            )

    def _run_alone(self) -> None:
        """Makes this the strategy of one device: nobody trains with an evaluator, and nobody waits for it."""
        self.runs_alone = True
        jobs = self.specification.jobs
        self._num_workers, self._num_ps = len(jobs.get("worker", ())), len(jobs.get("ps", ()))
        self._cluster_resolver = as_tf_resolver(self.specification)
        tf.distribute.Strategy.__init__(self, evaluator.extended_for(self, self.specification))
        logging.info(
            "%s runs alone, on one device. It follows training through checkpoints.",
            self.specification.task,
        )

    def _connect_to_cluster(self, coordinator_name: str):
        spec = self._cluster_resolver.cluster_spec()
        self._num_workers, self._num_ps = spec.num_tasks("worker"), spec.num_tasks("ps")
        protocol = self._cluster_resolver.rpc_layer or "grpc"
        self._connection = connect(self.specification, spec, coordinator_name, protocol)

    @property
    def num_workers(self) -> int:
        """Number of workers of the cluster, alive or not."""
        return self._num_workers

    @property
    def max_workers(self) -> int:
        """Number of workers without spares: the number of dataset shards, and of pushes in a `Synchronous` round."""
        return self._num_workers if self.active_workers is None else self.active_workers.max_workers

    @property
    def num_ps(self) -> int:
        """Number of parameter servers of the cluster."""
        return self._num_ps

    def leader_first(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context without effect, since only the chief runs the script; see the synchronous strategies."""
        return contextlib.nullcontext()

    @compat.autograph_artifact  # AutoGraph cannot convert this method, and would warn. It still converts `fn`.
    def run(self, fn, args=(), kwargs=None, options=None):
        """See `tf.distribute.Strategy.run`. In a scheduled step, updates follow the update policy."""
        if (replica := replica_state.current_replica()) is None:
            return super().run(fn, args, kwargs, options)
        if not (isinstance(replica.capture, WorkerCapture) and compat.asks_for_xla(fn)):
            return super().run(compat.inlined(fn), args, kwargs, options)
        replica.capture.asks_for_xla = True
        with compat.compilable_control_flow():
            return super().run(compat.inlined(fn), args, kwargs, options)

    @property
    def cluster_resolver(self) -> tf.distribute.cluster_resolver.ClusterResolver:
        """The cluster, and the task of this process."""
        return self._cluster_resolver

    @functools.cached_property
    def worker_threads(self) -> WorkerThreads:
        """The threads of the workers; all strategies of the process share them."""
        if self.runs_alone:
            raise RuntimeError(
                "An evaluator is not connected to the workers. Create the coordinator on the chief only."
            )
        self._threads.is_in_use = True
        return self._threads

    @property
    def _threads(self) -> WorkerThreads:
        return WorkerThreads.shared(self.specification, self._connection.server_def)

    def version_variable(self) -> tf.Variable:
        """Returns the variable on ps:0 that counts the steps applied in this cluster."""
        if self._version is None:
            with tf.device(device_of_task(0)):
                self._version = tf.Variable(0, dtype=tf.int64, trainable=False, name="applied_steps")
        return self._version

    @property
    def stop_was_requested(self) -> bool:
        """Whether a ps has received SIGTERM.

        After the first query, they only record the signal. The caller must then save and exit.
        """
        return not self.runs_alone and watch_servers(self.specification).task is not None

    def follow_stops(self, signal: StopSignal) -> None:
        """See `SavableStrategy`."""
        if self.runs_alone:
            return
        needed = 1 if self.active_workers is None else self.active_workers.min_workers
        if self.too_few_workers == "fail" and isinstance(self.update_policy, Synchronous):
            needed = max(needed, self.max_workers - self.update_policy.num_backup_workers)
        self._threads.departures.follow(signal, needed)
        # From now on, a ps defers the signals too.
        watch_servers(self.specification).on_interrupt = self._threads.departures.forward_interrupt

    def begins_pause(self) -> bool:
        """See `SavableStrategy`."""
        return not self.runs_alone and self._threads.departures.begins_pause()

    def note_stop(self) -> None:
        """Has the workers and ps end with exit code 143 when this process ends."""
        if not self.runs_alone:
            stop_all_at_exit()

    @property
    def not_saved(self) -> dict[str, str]:
        """See `SavableStrategy`."""
        if self.delay_compensation is None or not self.delay_compensation.adaptive:
            return {}
        return {
            "delay_compensation": "the moving means of DelayCompensation(adaptive=True) are not saved, "
            "and would be reset on resume"
        }

    @property
    def statistics(self) -> dict:
        """Total and per-worker counters of the last training run: pushes, staleness, wait times and bytes.

        Plain data, the same as `Statistics.as_dict()`; empty before the first step. After a `fit` that
        `steps_per_epoch` ended, the pushes that were in flight then are among the dropped.
        """
        return {} if self.counts is None else self.counts.as_dict()

    @property
    def placement(self) -> PlacementTable:
        """The assignment of variables to parameter servers, with sizes and balance. Prints as a table."""
        if self.runs_alone:
            return VariablePlacer(max(1, self._num_ps), None, FULL_PS_BYTES).table()
        return self.extended.placer.table()
