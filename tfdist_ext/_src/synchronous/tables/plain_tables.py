"""Shards the tables of ordinary embedding layers by rows, without changing what their models compute.

Such a model was written for a whole table. So it may read all of it, which gathers it, and its optimizer may count
each occurrence of an ID.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HOST, HostCollectives
from tfdist_ext._src.sharding import large_tables, sparse_gradients
from tfdist_ext._src.sharding.partition import Partition, PartitionedInitializer
from tfdist_ext._src.sharding.storage.base import Gradient, Storage
from tfdist_ext._src.sharding.storage.by_rows import RowsOverWorkers
from tfdist_ext._src.step import cells, replica_state
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.plan import Communicates
from tfdist_ext._src.synchronous.features import StepFeature
from tfdist_ext._src.synchronous.sharded_variable import WorkerShardedVariable
from tfdist_ext._src.synchronous.tables import lookups
from tfdist_ext._src.synchronous.tables.spreading import layout_of_new_table

_REMOVE = "remove `shard_tables=True` or --shard-tables"
# The graph of the replica's step that is being traced, and the contexts that end with it.
_step: contextvars.ContextVar[tuple[tf.Graph, contextlib.ExitStack] | None] = contextvars.ContextVar(
    "step", default=None
)


class TableSharding(StepFeature):
    """Implements `shard_tables`.

    Args:
        world: The collectives of all workers.

    Attributes:
        arguments: Those of the running call of `strategy.run`.
    """

    def __init__(self, world: HostCollectives):
        self._world, self._warnings = world, set[str]()
        self.arguments: Any = ()

    def request_storage(self, arguments: Mapping[str, Any]) -> None:
        """See `StepFeature`."""
        if (initial := large_tables.candidate(arguments)) is None:
            return
        if reason := large_tables.obstacle(initial):
            self.warn(f"Table `{initial.path}` is not sharded by rows, because {reason}.")
            return
        partition = Partition(self._world, layout_of_new_table(initial, self._world), in_host_memory=True)
        initial.partitioned = PartitionedInitializer(initial, partition, functools.partial(_Table, self))

    def run(self, call: Callable[[Any], Any], arguments: Any, is_keras_step: bool) -> Any:
        """See `StepFeature`."""
        with compat.replaced(self, arguments=arguments):
            return call(arguments)

    @contextlib.contextmanager
    def on_replica(self) -> Iterator[None]:
        """See `StepFeature`."""
        with contextlib.ExitStack() as stack:
            if not tf.executing_eagerly():
                stack.enter_context(compat.tracing_inner_functions_anew())
                stack.callback(_step.reset, _step.set((tf.compat.v1.get_default_graph(), stack)))
            yield

    def warn(self, message: str) -> None:
        """Logs a cost once, on the chief."""
        if message not in self._warnings and not self._world.group.rank:
            self._warnings.add(message)
            logging.warning("%s Only speed and memory are affected.", message)


class _PlainRows(RowsOverWorkers):
    optimizer_advice = f"Or {_REMOVE}."

    @property
    def sums_repeated_ids(self) -> bool:
        return sparse_gradients.is_summed(self.variable)

    def as_summed(self, gradient: Gradient) -> Gradient:
        return Storage.as_summed(self, self.split(gradient)[0])

    def check_optimizer(self, optimizer: keras.Optimizer) -> None:
        super().check_optimizer(optimizer)
        if self.variable.constraint is not None:
            raise ValueError(
                f"`{self.name}` got a constraint after it was sharded by rows. Pass `embeddings_constraint` to its "
                f"layer, or {_REMOVE}."
            )


class _Table(WorkerShardedVariable):
    storage_class = _PlainRows
    converts_to_tensor = True

    def __init__(self, feature: TableSharding, shard: tf.Variable, partition: Partition, name: str):
        super().__init__(shard, partition, name)
        self._feature = feature

    @property
    def reads_by_rows(self) -> bool:
        return super().reads_by_rows and not compat.is_tape_recording()

    def read_value(self) -> tf.Tensor:
        if compat.is_inferring_shapes() and not tf.executing_eagerly():  # Such a graph never runs.
            return tf.raw_ops.Placeholder(dtype=self.dtype, shape=self.shape)
        if trace_lib.current() is not None:  # Never executed; like a lookup, it has the shard's gradient.
            return self._repeated_shard()
        with compat.no_recording():
            value = self._repeated_shard() if replica_state.is_trial() else self._gather()
        compat.record_read(self.shard, value)
        return value

    def _repeated_shard(self) -> tf.Tensor:
        return tf.gather(tf.convert_to_tensor(self.shard), tf.range(self.shape[0]) % self.shard.shape[0])

    def _gather(self) -> tf.Tensor:
        if (replica := replica_state.current_replica()) is not None:
            if replica.guarded:
                raise Communicates
            self._feature.warn(
                f"A step reads all of table `{self.name}`, or looks it up in a loop, branch or nested `tf.function`, "
                "so each such step gathers it from all workers."
            )
        if tf.executing_eagerly():
            return tf.convert_to_tensor(self.numpy())
        if (step := _step.get()) is None:
            if _cannot_communicate():
                raise NotImplementedError(
                    f"`{self.name}` is sharded over workers, so a `tf.data` function or an XLA function cannot use "
                    f"it. Call its layer in the model, or {_REMOVE}."
                )
            message = (
                f"Open the `GradientTape` inside the `tf.function` that uses `{self.name}`, or {_REMOVE}."
            )
            return tf.raw_ops.PreventGradient(input=self._gather_in_graph(), message=message)
        graph, contexts = step
        if cells.inner_graphs(graph):  # Its next call may follow an update, or run under another tape.
            contexts.enter_context(compat.tracing_inner_functions_anew())
        # Workers may take different branches, so these capture the value. Nothing is sent once the input has ended.
        leaves = tf.nest.flatten(self._feature.arguments, expand_composites=True)
        inputs = [leaf for leaf in leaves if tf.is_symbolic_tensor(leaf) and leaf.graph is graph]
        with graph.as_default(), tf.control_dependencies(None), tf.control_dependencies(inputs):
            return tf.identity(self._gather_in_graph())

    def _gather_in_graph(self) -> tf.Tensor:
        with tf.device(HOST):
            own, spec = compat.read_without_copy(self.shard), tf.TensorSpec(self.shape, self.dtype)
            return self.host.call(lambda rows: [self.join([rows])], [own], [spec])[0]


def _cannot_communicate() -> bool:
    return not tf.executing_eagerly() and (compat.is_compiling() or compat.in_dataset_function())


def _needs_whole_table() -> bool:
    """Returns whether a lookup is where rows cannot be exchanged, or where they would have no gradient."""
    if (step := _step.get()) is not None:
        return bool(cells.inner_graphs(step[0]))
    return replica_state.current_replica() is None and (_cannot_communicate() or compat.is_tape_recording())


def look_up(original: Callable[[keras.Layer, Any], Any]) -> Callable[[keras.Layer, Any], Any]:
    """Extends `lookups.look_up` to the tables of this module."""
    by_rows = lookups.look_up(original)

    def call(self: keras.layers.Embedding, inputs: Any) -> Any:
        if (table := compat.table_of(self)) is not None and isinstance(compat.stored(table), _Table):
            if isinstance(inputs, tf.SparseTensor):  # Keras sums the gradients of repeated IDs in these.
                sparse_gradients.mark_summed(table)
            if _needs_whole_table():
                with compat.without_autocast(table):
                    return original(self, inputs)
        return by_rows(self, inputs)

    return call
