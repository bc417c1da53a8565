"""What do `run` and `reduce` of the two synchronous strategies do?"""

from __future__ import annotations

import contextlib
import functools
import itertools
import weakref
from typing import TYPE_CHECKING, Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.base.contracts import SavableStrategy
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery.tf_config import from_tf_config
from tfdist_ext._src.cluster.servers import server
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.step import packing, replica_state
from tfdist_ext._src.step.keras import fused_updates
from tfdist_ext._src.step.keras.hooks import HookedStrategy
from tfdist_ext._src.synchronous import custom_loops, features, keras_loop, leader_first, same_input
from tfdist_ext._src.synchronous.consistency import model_state
from tfdist_ext._src.synchronous.steps import abandoned_steps
from tfdist_ext._src.synchronous.steps.distributed_step import DistributedStep

# A type checker sees the mixin on top of what it is mixed into.
_Strategy: Any = tf.distribute.Strategy if TYPE_CHECKING else object


class SynchronousStrategy(HookedStrategy, SavableStrategy, _Strategy):
    """Mixin of the public strategies: `run`, `reduce` and failures."""

    @property
    def process_group(self) -> Any:
        """The `ProcessGroup` of the workers, or None for one process."""
        return self.extended.process_group

    @property
    def match_single_device(self) -> bool:
        """Whether batch normalization and repeated embedding IDs follow Keras on one device."""
        return self.extended.match_single_device

    @property
    def is_leader(self) -> bool:
        """Whether this worker should do what only one worker does, such as writing summaries.

        This is the chief, unless elastic workers regroup in place. Then it is the worker that has trained longest; it
        can change at any step, and there is none before the first Keras loop.
        """
        return self.extended.should_checkpoint if self.elastic_job is None else self.elastic_job.is_leader

    def has_atomic_steps(self, model: keras.Model) -> bool:
        """See `SavableStrategy`."""
        return abandoned_steps.are_atomic(model)

    def leader_first(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context whose block the leader runs first, and then each other worker, one at a time.

        Use it to download, unpack or delete files. The block starts when all workers have reached it, may take hours,
        and ends when all have run it. It should skip work that is done already, because workers may share a file
        system. It must not create variables in the scope, train or otherwise communicate.

        Elastic workers that regroup in place do not wait for each other. Those that share Keras' directory run the
        block one at a time in any order, and a restarted one runs it while the others train.

        Runs on: every worker.

        Raises:
            PeerInputError: The block raised an exception on another worker.
            RuntimeError: The block communicates with other workers.

        Example:
            >>> import tfdist_ext
            >>> with tfdist_ext.MultiWorkerMirroredStrategy().leader_first():
            ...     print("preparing")
            preparing
        """
        if self.elastic_job is not None:
            return leader_first.in_any_order()
        group = self.process_group
        return contextlib.nullcontext() if group is None else leader_first.in_order(group)

    def train_keras_models(self) -> None:
        """Has Keras' loops ask this strategy; called when it is made."""
        if environment.keeps_freed_memory():
            server.keep_freed_memory()
        keras_loop.install()
        self.keras_hooks = keras_loop.SynchronousHooks(self)

    def mark_per_worker(self, *objects: object) -> None:
        """Declares state that differs between workers on purpose, so that it is neither compared nor broadcast.

        This does not change how gradients are aggregated or what is saved.

        Runs on: every worker.

        Args:
            *objects: Variables, lookup tables, layers or optimizers. Marking a layer or an optimizer covers its own
                settings and tables, but not its variables or sublayers.
        """
        for value in objects:
            model_state.mark_per_worker(value)

    def run(self, fn, args=(), kwargs=None, options=None):
        """Runs `fn` on each local replica; see `tf.distribute.Strategy.run`.

        A Keras loss that `fn` computes on a batch of this strategy is weighted by the replica's rows, and
        `optimizer.apply_gradients` applies the sum over all replicas once.

        Runs on: every worker.

        Args:
            fn: Function of one replica's values.
            args: Positional arguments; distributed values are replaced by the replica's own.
            kwargs: Keyword arguments, likewise.
            options: A `tf.distribute.RunOptions`; ignored, as in TensorFlow's mirrored strategies.

        Returns:
            The replicas' results, merged as `tf.distribute.Strategy.run` does.
        """
        self._check_batches(args, kwargs)
        self._reject_a_late_tf_config()
        with self.translating_failures():
            if self.extended.communicates and isinstance(fn, tf.types.experimental.PolymorphicFunction):
                return self._traced(fn)(*args, **(kwargs or {}))
            call = functools.partial(self._run, fn, options)
            for feature in reversed(self.extended.features):
                call = functools.partial(feature.run, call, is_keras_step=isinstance(fn, DistributedStep))
            return call((args, kwargs))

    def _run(self, fn: Any, options: tf.distribute.RunOptions | None, arguments: Any) -> Any:
        args, kwargs = arguments
        if isinstance(fn, DistributedStep):
            with self.scope(), fused_updates.in_step_of(fn.model):
                return fn.run_distributed(self, args)
        if self.extended.communicates:
            fn = self._with_state(fn, arguments)
        return self._run_plain(fn, args, kwargs, options)

    _may_miss_tf_config = False

    def note_that_it_was_made_alone(self) -> None:
        """Records that this strategy took its cluster from the environment, if that had no other worker."""
        self._may_miss_tf_config = self.extended.groups.world is None and self.elastic_job is None

    def _reject_a_late_tf_config(self) -> None:
        text = environment.tf_config() if self._may_miss_tf_config else None
        if text is not None and from_tf_config(text).world_size > 1:
            raise errors.ClusterSpecError(
                f"TF_CONFIG lists several workers, but was set after this {type(self).__name__} was created, so every "
                "task would train a separate model. Set TF_CONFIG before you create the strategy. If it is meant for "
                "a child process, pass it in that process's `env` instead."
            )

    def _check_batches(self, *structures) -> None:
        """Refuses values that were distributed over other replicas than this strategy's: some would be lost."""
        num_local = len(self.extended.worker_devices)
        for leaf in tf.nest.flatten(structures):
            if not isinstance(leaf, compat.PerReplica):
                continue
            replicas = (
                leaf.rows.shape[0]
                if isinstance(leaf, replica_values.PerReplicaBatch)
                else self.num_replicas_in_sync
            )
            if len(leaf.values) != num_local or replicas not in (None, self.num_replicas_in_sync):
                raise ValueError(
                    f"A value given to `strategy.run` is distributed over {replicas} replicas ({len(leaf.values)} of "
                    f"this process), and the strategy has {self.num_replicas_in_sync} ({num_local} of this process). "
                    "Use the strategy that distributed the dataset."
                )

    def reduce(self, reduce_op, value, axis):
        """Reduces what the replicas returned; see `tf.distribute.Strategy.reduce`.

        Runs on: every worker.

        Args:
            reduce_op: A `tf.distribute.ReduceOp`, or its name.
            value: What `run` returned, in any structure. A number or a tensor is this worker's value.
            axis: Axis to reduce along as well, or None.

        Returns:
            Structure of tensors, the same on every worker.

        Raises:
            TypeError: A value is no number.
            ValueError: The sum of something that is no replica's value is asked for.
        """
        if axis is None and tf.nest.is_nested(value):
            return tf.nest.map_structure(lambda leaf: self.reduce(reduce_op, leaf, axis), value)
        self._check_to_reduce(reduce_op, value)
        return super().reduce(reduce_op, value, axis)

    def _check_to_reduce(self, reduce_op, value) -> None:
        if isinstance(value, compat.DistributedValues) or self.num_replicas_in_sync == 1:
            return
        several_workers = self.extended.num_workers > 1
        if value is None or isinstance(value, (str, bytes)) or (several_workers and isinstance(value, bool)):
            raise TypeError(
                f"`strategy.reduce` requires a result of `strategy.run` or a number; received {value!r}."
            )
        if not several_workers and str(reduce_op).upper().endswith("SUM"):
            raise ValueError(
                f"`strategy.reduce(SUM, ...)` adds up the values of replicas; received {value!r}, which no replica "
                "returned. Return it from the function that `strategy.run` runs."
            )

    def _run_plain(self, fn, args, kwargs, options):
        return super().run(fn, args=args, kwargs=kwargs, options=options)

    def _traced(self, function):
        """Returns a tf.function that runs the Python function of `function` on each replica, traced once."""
        # Kept by the function: the clone refers to it, so that a table of the strategy would hold both for ever.
        traced = vars(function).setdefault("_tfdist_ext_traced", weakref.WeakKeyDictionary())
        if self not in traced:

            def run_in_graph(*args, **kwargs):
                return self.run(function.python_function, args, kwargs)

            traced[self] = compat.clone_function(function, run_in_graph)
        return traced[self]

    def _with_state(self, fn, arguments):
        rows, digest = replica_values.rows_of(arguments), replica_values.digest_of(arguments)
        is_batch = custom_loops.find_batches(arguments)
        is_compared = rows is not None and self.match_single_device and self.extended.num_workers > 1
        converted = compat.convert_user_function(fn)

        # `do_not_convert` would also disable AutoGraph in the functions that `fn` calls.
        @compat.autograph_artifact
        def run_on_replica(*args, **kwargs):
            replica = self.state_of_this_replica(rows, digest=digest if is_compared else None)
            with (
                replica_state.entered(replica),
                custom_loops.watching(
                    replica, fn, list(itertools.compress(tf.nest.flatten((args, kwargs)), is_batch))
                ),
                features.on_replica(self.extended.features),
            ):
                return converted(*args, **kwargs)

        return run_on_replica

    def state_of_this_replica(self, rows, **fields) -> replica_state.ReplicaState:
        """Returns the state of the replica whose context is active.

        Args:
            rows: int64 tensor `[num_replicas]`, rows of every sub-batch, or None.
            **fields: Further fields of the state.
        """
        context = tf.distribute.get_replica_context()
        replica_id = self.extended.replica_id_of(compat.local_replica(context))
        if rows is not None:
            own = rows[replica_id]
            share = tf.math.divide_no_nan(tf.cast(own, tf.float64), tf.cast(tf.reduce_sum(rows), tf.float64))
            fields |= {"share": share, "rows": rows, "num_rows": own, "has_rows": own > 0}
        return replica_state.ReplicaState(self, replica_id, self.num_replicas_in_sync, **fields)

    _noted_failure: errors.TfdistError | None = None

    @property
    def last_failure(self) -> errors.TfdistError | None:
        """The typed error behind the latest `tf.errors.UnknownError` of a tf.function, or None."""
        group = self.process_group
        return (
            self._noted_failure
            or self.extended.backend_failure()
            or (group.last_failure if group is not None else None)
        )

    def note_failure(self, error: BaseException) -> None:
        """Keeps a typed error that is about to pass through a TensorFlow runtime, which forgets the type."""
        if isinstance(error, errors.TfdistError):
            self._noted_failure = error

    def forget_failure(self) -> None:
        """Undoes `note_failure`, once the workers have recovered."""
        self._noted_failure = None

    @contextlib.contextmanager
    def translating_failures(self):
        """Turns what TensorFlow makes of an exception in a host function back into that exception.

        An error of the user's own stays what it is, whatever went wrong before.
        """
        before = self._known_failures()
        try:
            yield
        except tf.errors.OpError as error:
            if isinstance(error, tf.errors.OutOfRangeError):
                raise
            for text in (packing.DIFFERENT_EXAMPLES, packing.DIFFERENT_SIZES):
                if text in error.message:
                    raise same_input.different_batches(text) from None
            if cause := self.extended.backend_failure(error):
                raise cause from error
            for failure in self._known_failures():
                told = type(failure).__name__ in error.message and str(failure)[:200] in error.message
                if told or (isinstance(error, tf.errors.UnknownError) and failure not in before):
                    raise failure from error
            if compat.is_of_input(error) and self.process_group is not None:
                self.process_group.abandon_all("input/", compat.cause_in(error.message))
            raise

    def _known_failures(self) -> list[errors.TfdistError]:
        group = self.process_group
        failures = [self._noted_failure, group.last_failure if group is not None else None]
        return [failure for failure in failures if failure is not None]
