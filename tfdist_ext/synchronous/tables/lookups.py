"""Looks up embeddings under the synchronous strategies, with one exchange for all sharded tables of a step."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.collectives.host_ops import HostCall, HostCollectives
from tfdist_ext.keras_seams.hooks import is_synchronous
from tfdist_ext.sharding import fusion
from tfdist_ext.sharding import ids as ids_lib
from tfdist_ext.sharding.dynamic.table import DynamicTable
from tfdist_ext.sharding.storage import storage_of
from tfdist_ext.sharding.storage.by_rows import RowsOverWorkers
from tfdist_ext.sharding.table_stack import grouped
from tfdist_ext.step import replica_state
from tfdist_ext.step.plan import Communicates
from tfdist_ext.step_analysis import trace as trace_lib
from tfdist_ext.step_check.isolation import trial_rows
from tfdist_ext.synchronous.features import StepFeature
from tfdist_ext.synchronous.tables import routing


@dataclasses.dataclass
class _Lookup:
    table: RowsOverWorkers
    ids: tf.Tensor
    # Returns rows of this worker's shard. The exchange is built later, and sees the shard as `state` does.
    read: Callable[[tf.Tensor], tf.Tensor]
    state: Sequence[tf.Tensor]


class _Stack:
    """The lookups in tables of one width and dtype."""

    def __init__(self, lookups: Sequence[_Lookup]):
        self._by_table = [
            [lookups[i] for i in same] for same in grouped(id(one.table.value) for one in lookups)
        ]
        self._firsts = [same[0] for same in self._by_table]
        self.lookups = [lookup for same in self._by_table for lookup in same]
        self.tables = routing.stack_of_tables([first.table for first in self._firsts])
        self.messages = [ids_lib.out_of_range_message(first.table.variable) for first in self._firsts]
        self._sizes = tf.concat(tf.shape_n([one.ids for one in self.lookups], tf.int64), 0)

    def request(self) -> list[tf.Tensor]:
        """Returns the arguments of `routing.request_rows`."""
        tables = [index for index, same in enumerate(self._by_table) for _ in same]
        counts = tf.math.unsorted_segment_sum(self._sizes, tables, len(self._by_table))
        return [tf.concat([one.ids for one in self.lookups], 0), counts]

    def serve(self, rows: tf.Tensor, counts: tf.Tensor, positions: tf.Tensor) -> tf.Tensor:
        """Returns the rows of this worker's shards that a result of `TableStack.unstack` describes."""
        wanted = zip(self._firsts, tf.split(rows, counts, num=len(self._firsts)), strict=True)
        return tf.gather(tf.concat([first.read(own) for first, own in wanted], 0), positions)

    def results(self, rows: tf.Tensor, positions: tf.Tensor) -> list[tf.Tensor]:
        """Returns the rows of each lookup."""
        return [tf.gather(rows, own) for own in tf.split(positions, self._sizes, num=len(self.lookups))]


def _exchange(call: HostCall, lookups: Sequence[_Lookup], is_checked: tf.Tensor) -> list[tf.Tensor]:
    """Returns the rows of each lookup."""
    kinds = grouped((one.table.row_spec, one.table.has_keys) for one in lookups)
    stacks, group = (
        [_Stack([lookups[i] for i in same]) for same in kinds],
        lookups[0].table.partition.host.group,
    )
    tables, messages = [stack.tables for stack in stacks], [stack.messages for stack in stacks]

    def request(checks: np.ndarray, *arrays: np.ndarray) -> list[np.ndarray]:
        return routing.request_rows(group, tables, messages if checks else None, *arrays)

    specs = [tf.TensorSpec([None, None], tf.int64), *[tf.TensorSpec([None], tf.int64)] * (4 * len(stacks))]
    try:
        counts, *vectors = call(
            request, [is_checked, *(t for stack in stacks for t in stack.request())], specs
        )
    except routing.InvalidIdError as error:  # In a graph, TensorFlow makes the same conversion.
        raise tf.errors.InvalidArgumentError(None, None, str(error)) from None
    served = [stack.serve(*vectors[4 * index : 4 * index + 3]) for index, stack in enumerate(stacks)]
    distinct = call(functools.partial(routing.return_rows, group), [counts, *served], served)
    results: dict[int, tf.Tensor] = {}
    for stack, rows, positions in zip(stacks, distinct, vectors[3::4], strict=True):
        results.update(zip(map(id, stack.lookups), stack.results(rows, positions), strict=True))
    return [results[id(lookup)] for lookup in lookups]


class _Batch:
    """Lookups in a graph whose exchange has its place among the collectives, but is not built yet."""

    def __init__(self, host: HostCollectives, is_checked: tf.Tensor):
        self._is_checked = is_checked
        self._call, self._done = host.reserve()
        self.dependents = fusion.Dependents(self._done)
        self._lookups: list[_Lookup] = []
        self._results: list[tf.Tensor] = []

    def add(self, lookup: _Lookup) -> tf.Tensor:
        self._lookups.append(lookup)
        with tf.control_dependencies([self._done]):
            self._results.append(fusion.stand_in(lookup.table.row_spec))
        return self._results[-1]

    def build(self) -> None:
        with compat.no_recording(), tf.control_dependencies(None):
            for pair in zip(
                self._results, _exchange(self._call, self._lookups, self._is_checked), strict=True
            ):
                fusion.connect(*pair)


class _Tracing(threading.local):
    graph: tf.Graph | None = None
    batch: _Batch | None = None

    def flush(self) -> None:
        batch, self.batch = self.batch, None
        if batch is not None:
            batch.build()


_tracing = _Tracing()


class BatchedLookups(StepFeature):
    """Combines a replica's lookups in sharded tables into as few exchanges as possible."""

    @contextlib.contextmanager
    def on_replica(self) -> Iterator[None]:
        """See `StepFeature`."""
        outer = _tracing.graph, _tracing.batch
        _tracing.graph = None if tf.executing_eagerly() else tf.compat.v1.get_default_graph()
        _tracing.batch = None
        try:
            yield
        finally:
            try:
                _tracing.flush()
            finally:
                _tracing.graph, _tracing.batch = outer


def _fetch(lookup: _Lookup) -> tf.Tensor:
    replica, host = replica_state.current_replica(), lookup.table.partition.host
    if replica is not None and replica.guarded:
        raise Communicates
    is_checked = tf.constant(True) if replica is None or replica.has_rows is None else replica.has_rows
    if _tracing.graph is None:
        message = (
            "Open the `GradientTape` inside the `tf.function` that looks up a table sharded over workers."
        )
        return tf.raw_ops.PreventGradient(
            input=_exchange(host.call, [lookup], is_checked)[0], message=message
        )
    if _tracing.graph is not tf.compat.v1.get_default_graph():
        raise NotImplementedError(
            f"`{lookup.table.value.name}` is sharded over workers, which all take part in each lookup. Move the lookup "
            "out of the `tf.cond`, `tf.while_loop` or nested `tf.function`, or pass `shard_over_workers=False`."
        )
    if _tracing.batch is None or _tracing.batch.dependents.include_any([lookup.ids, *lookup.state]):
        _tracing.flush()
        _tracing.batch = _Batch(host, is_checked)
    return _tracing.batch.add(lookup)


def fetch_by_keys(table: DynamicTable, keys: tf.Tensor) -> tf.Tensor:
    """Returns what the owners of keys read from a dynamic table that is sharded over workers."""
    storage, (shard,) = storage_of(table.variable), table.shards
    assert isinstance(storage, RowsOverWorkers)
    # Any later update waits for this exchange, because it needs one of its own.
    state = shard.mark()
    read = functools.partial(shard.read, after=state)
    return _fetch(_Lookup(storage, keys, read, state))


def _sharded_rows(storage: RowsOverWorkers, ids: tf.Tensor) -> tf.Tensor:
    variable, table = storage.variable, storage.value
    if replica_state.is_trial():  # Any fixed rows serve, so those of this worker's shard are used.
        return trial_rows(table, ids, lambda flat: tf.gather(table.shard, flat % table.shard.shape[0]))
    with compat.without_autocast(variable):
        variable.value  # noqa: B018 - a step's scope notices reads that follow the update
    if trace_lib.current() is not None:  # Never executed; the analysis only needs the structure of a lookup.
        return tf.gather(tf.convert_to_tensor(table.shard), ids)
    with compat.no_recording():
        flat = tf.reshape(tf.cast(ids, tf.int64), [-1])
        shard = compat.read_without_copy(compat.current_component(table.shard))
        rows = _fetch(_Lookup(storage, flat, functools.partial(tf.gather, shard), [shard]))
    if not tf.distribute.in_cross_replica_context():
        shape = tf.constant(table.shape.as_list(), tf.int64)
        compat.record_row_read(
            table, rows, lambda dy: tf.IndexedSlices(tf.convert_to_tensor(dy), flat % table.shape[0], shape)
        )
    rows = tf.reshape(rows, tf.concat([tf.shape(ids), table.shape[1:]], 0))
    rows.set_shape(ids.shape.concatenate(table.shape[1:]))
    return rows


def look_up(original: Callable[[keras.Layer, Any], Any]) -> Callable[[keras.Layer, Any], Any]:
    """Returns the replacement of `keras.layers.Embedding.call`."""

    def call(self: keras.layers.Embedding, inputs: Any) -> Any:
        variable = compat.table_of(self)
        if isinstance(storage := storage_of(variable), RowsOverWorkers):
            rows = ids_lib.look_up(functools.partial(_sharded_rows, storage), inputs)
            return keras.ops.cast(rows, self.compute_dtype)
        strategy = tf.distribute.get_strategy()
        if variable is None or not is_synchronous(strategy) or tf.distribute.in_cross_replica_context():
            return original(self, inputs)
        # On GPUs, Keras' own layer returns zeros for invalid IDs, which programs may rely on.
        is_strict = isinstance(self, ids_lib.StrictIds) or "CPU" in strategy.extended.worker_devices[0]
        if is_strict:
            inputs = ids_lib.checked(variable, ids_lib.as_ids(inputs))
        with compat.without_autocast(variable):
            return original(self, inputs)

    return call
