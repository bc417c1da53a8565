"""Looks up embeddings under the synchronous strategies, with one exchange for all sharded tables of a step."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HOST, HostCall
from tfdist_ext._src.sharding import ids as ids_lib
from tfdist_ext._src.sharding.lookups import rows, shards, stacks
from tfdist_ext._src.sharding.lookups.batch import Batch
from tfdist_ext._src.sharding.lookups.stacks import Fetch, Found, Lookup
from tfdist_ext._src.sharding.storage import Storage, storage_of
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.check.isolation import trial_rows
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.step.plan import Communicates
from tfdist_ext._src.synchronous.features import StepFeature
from tfdist_ext._src.synchronous.tables import exchange


class _OpenBatches:
    """The lookups of a graph that are not built yet.

    Attributes:
        exchanges: Those in tables that are sharded over workers, in the order of their collectives.
        local: Those in the current replica's copies of dynamic tables.
    """

    def __init__(self, exchanges: list[Batch]):
        self.exchanges = exchanges
        self.local: list[Batch] = []

    def add(self, lookup: Lookup, create: Callable[[], Batch]) -> Found:
        exchanges = lookup.table.exchanges_rows
        # A batch that this lookup waits for could otherwise come to wait for it. Exchanges have a fixed order.
        for batches in [self.local] if exchanges else [self.local, self.exchanges]:
            for batch in [one for one in batches if not one.accepts(lookup)]:
                batches.remove(batch)
                batch.build()
        own = self.exchanges if exchanges else self.local
        if (found := next((one for one in own if one.accepts(lookup)), None)) is None:
            own.append(found := create())
        return found.add(lookup)


def _build(batches: list[Batch]) -> None:
    while batches:
        batches.pop(0).build()


class _Tracing(threading.local):
    """The graph of a replica's step, and its lookups."""

    graph: tf.Graph | None = None
    batches = _OpenBatches([])


_tracing = _Tracing()
# For each graph in which several local replicas are being traced, the exchanges of all.
_shared: dict[tf.Graph, list[Batch]] = {}


class BatchedLookups(StepFeature):
    """Combines the lookups in sharded and in dynamic tables into as few stacks and exchanges as possible."""

    @contextlib.contextmanager
    def on_replica(self) -> Iterator[None]:
        """See `StepFeature`."""
        outer, graph = (_tracing.graph, _tracing.batches), _graph()
        batches = _OpenBatches(_shared.get(graph, []))
        _tracing.graph, _tracing.batches = graph, batches
        try:
            yield
        finally:
            _tracing.graph, _tracing.batches = outer
            _build(batches.local)
            _build([] if graph in _shared else batches.exchanges)


@contextlib.contextmanager
def sharing_exchanges() -> Iterator[None]:
    """Lets the local replicas that the block traces use the same exchanges."""
    if (graph := _graph()) is None or graph in _shared:
        yield
        return
    _shared[graph] = []
    try:
        yield
    finally:
        _build(_shared.pop(graph))


def check_assignable(name: str) -> None:
    """Raises `NotImplementedError` if an assignment to a sharded table would be repeated, or unseen by lookups."""
    replica = replica_state.current_replica()
    if replica and (len(replica.strategy.extended.worker_devices) > 1 or _tracing.batches.exchanges):
        raise NotImplementedError(
            f"Cannot assign `{name}` in a step: it is sharded over workers. Assign it outside of `strategy.run`, for "
            "example in a callback on every worker."
        )


def _graph() -> tf.Graph | None:
    return None if tf.executing_eagerly() else tf.compat.v1.get_default_graph()


def find(lookup: Lookup) -> Found:
    """Returns the result of a lookup in a table that is dynamic, or sharded over workers."""
    with compat.no_recording():
        return _find_on_workers(lookup) if lookup.table.exchanges_rows else _find_here(lookup)


def _find_here(lookup: Lookup) -> Found:
    if _tracing.graph is not tf.compat.v1.get_default_graph():
        return stacks.resolve([lookup], shards.read_here)[0]
    found = _tracing.batches.add(
        dataclasses.replace(lookup, state=lookup.table.mark()), lambda: Batch(shards.read_here, tf.no_op())
    )
    with tf.control_dependencies([found.rows]):
        lookup.table.mark()  # Later updates wait for this read.
    return found


def _find_on_workers(lookup: Lookup) -> Found:
    replica, host = replica_state.current_replica(), lookup.table.value.host
    if replica is not None and replica.guarded:
        raise Communicates
    # The IDs of a replica without examples stem from zeros, and may be invalid.
    has_rows = None if replica is None else replica.has_rows
    if has_rows is not None and _tracing.graph in _shared:
        if not lookup.table.has_keys:
            lookup = dataclasses.replace(lookup, ids=lookup.ids * tf.cast(has_rows, tf.int64))
        has_rows = None

    def fetch(call: HostCall) -> Fetch:
        return functools.partial(exchange.fetch, call, tf.constant(True) if has_rows is None else has_rows)

    def create() -> Batch:
        call, done = host.reserve()
        return Batch(fetch(call), done, HOST)

    # Any later update waits for this exchange, because it needs one of its own.
    lookup = dataclasses.replace(lookup, state=lookup.table.mark())
    if _tracing.graph is None:
        with tf.device(HOST):
            (found,) = stacks.resolve([lookup], fetch(host.call))
        message = (
            "Open the `GradientTape` inside the `tf.function` that looks up a table sharded over workers."
        )
        return Found(tf.raw_ops.PreventGradient(input=found.rows, message=message), *found[1:])
    if _tracing.graph is not tf.compat.v1.get_default_graph():
        raise NotImplementedError(
            f"`{lookup.table.value.name}` is sharded over workers, which all take part in each lookup. Move the lookup "
            "out of the `tf.cond`, `tf.while_loop` or nested `tf.function`, or pass `shard_over_workers=False`."
        )
    return _tracing.batches.add(lookup, create)


def sharded_rows(storage: Storage, ids: tf.Tensor, problem: tf.Tensor | None = None) -> tf.Tensor:
    """Looks up a table that is sharded over workers. For `problem`, see `Lookup`."""
    variable, table = storage.variable, storage.value
    if compat.is_inferring_shapes():
        return ids_lib.zero_rows(variable, ids)
    if replica_state.is_trial():  # Any fixed rows serve, so those of this worker's shard are used.
        return trial_rows(table, ids, lambda flat: tf.gather(table.shard, flat % table.shard.shape[0]))
    with compat.without_autocast(variable):
        variable.value  # noqa: B018 - a step's scope notices reads that follow the update
    if trace_lib.current() is not None:  # Never executed; the analysis only needs the structure of a lookup.
        return tf.gather(tf.convert_to_tensor(table.shard), ids)

    def rows_of(flat: tf.Tensor) -> tf.Tensor:
        lookup = Lookup(storage, flat, problem=problem)
        return rows.rows_of(lookup, find(lookup), not tf.distribute.in_cross_replica_context())

    return rows.in_shape_of(ids, rows_of)


def look_up(original: Callable[[keras.Layer, Any], Any]) -> Callable[[keras.Layer, Any], Any]:
    """Returns the replacement of `keras.layers.Embedding.call`."""

    def call(self: keras.layers.Embedding, inputs: Any) -> Any:
        variable = compat.table_of(self)
        if (storage := storage_of(variable)).exchanges_rows:
            found = ids_lib.look_up(functools.partial(sharded_rows, storage), inputs)
            return keras.ops.cast(found, self.compute_dtype)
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
