"""The sublayers of an `EmbeddingCollection`. Each holds tables of one kind as if they were one table."""

from __future__ import annotations

import collections
import json
from collections.abc import Hashable, Iterator, Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HOST
from tfdist_ext._src.layers import dynamic_embedding, dynamic_lookup, dynamic_rows
from tfdist_ext._src.layers.collection.bags import Bags
from tfdist_ext._src.layers.collection.configs import TableConfig
from tfdist_ext._src.layers.collection.operations import Operations
from tfdist_ext._src.layers.sharded_embedding import ShardedEmbedding
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.dynamic import keys
from tfdist_ext._src.sharding.initial_values import StackedInitializer, TableInitializer
from tfdist_ext._src.sharding.members import Members, register
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import trace
from tfdist_ext._src.synchronous.tables import lookups

# A `DynamicEmbedding` numbers its rows with 32 bits.
_MAX_RAW_ROWS = 2 * 10**9


class _WithSavedTables(keras.Layer):
    """Records its tables in Keras' files, which match weights only by their positions and shapes."""

    members: Members

    def _rows_by_table(self) -> dict[str, int]:
        return dict(zip(self.members.names, self.members.sizes.tolist(), strict=True))

    def save_own_variables(self, store: Any) -> None:
        """See `keras.Layer`."""
        super().save_own_variables(store)
        store["tables"] = np.frombuffer(json.dumps(self._rows_by_table()).encode(), np.uint8)

    def load_own_variables(self, store: Any) -> None:
        """See `keras.Layer`."""
        values, own = {key: np.asarray(store[key]) for key in list(store.keys())}, self._rows_by_table()
        saved = json.loads(values.pop("tables").tobytes()) if "tables" in values else {}
        if saved != own:
            old, new = (dict(sorted(a.items() - b.items())) for a, b in ((saved, own), (own, saved)))
            raise ValueError(
                f"The tables of `{self.members.layer}` differ from the saved ones. Rows by table, only in the file: "
                f"{old}; only in the layer: {new}. Build it as it was saved, or load a checkpoint with "
                "`tfdist_ext.checkpoint.warm_start`."
            )
        super().load_own_variables(values)


class FixedStack(_WithSavedTables, ShardedEmbedding):
    """Tables whose IDs are row numbers."""

    def __init__(self, layer: str, tables: Mapping[str, TableConfig], lazy: bool, **options: Any):
        sizes, first = [one.input_dim for one in tables.values()], next(iter(tables.values()))
        initializer = StackedInitializer([one.initializer for one in tables.values()], sizes)
        super().__init__(sum(sizes), first.output_dim, initializer, **options)
        self.members, self._is_lazy = Members.of(layer, list(tables), sizes), lazy

    def _table_initializer(self) -> TableInitializer:
        return TableInitializer(
            self.embeddings_initializer, self.num_shards, self.shard_over_workers, self.members
        )

    def build(self, input_shape: Any = None) -> None:
        """See `keras.Layer`."""
        super().build(input_shape)
        register(self.embeddings, self.members)
        (sparse_gradients.mark_lazy if self._is_lazy else sparse_gradients.mark_summed)(self.embeddings)

    def to_ids(self, inputs: tf.Tensor) -> tf.Tensor:
        """Converts IDs to int64."""
        return tf.cast(inputs, tf.int64)

    def find(
        self, bags: Bags, tables: np.ndarray, operations: Operations, training: bool
    ) -> tuple[tf.Tensor, tf.Tensor]:
        """Returns some rows, and the position of each ID's row among them, given the table of each feature."""
        storage = storage_of(compat.table_of(self))
        with tf.device(HOST):
            rows, places, problem = operations.distinct(bags, tables, self.members, storage)
            # The IDs of a replica without examples stem from zeros, and may be invalid.
            if (replica := replica_state.current_replica()) is not None and replica.has_rows is not None:
                problem = tf.where(replica.has_rows, problem, "")
            if storage.exchanges_rows:
                return lookups.sharded_rows(storage, rows, problem), places
            if trace.current() is None:
                with tf.control_dependencies([tf.raw_ops.Assert(condition=problem == "", data=[problem])]):
                    rows = tf.identity(rows)
        return self(rows), places

    def items_of(self, table: int, batch_size: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """See `EmbeddingCollection.items`."""
        for start in range(0, size := self.members.sizes[table], batch_size):
            ids = np.arange(start, min(start + batch_size, size))
            yield ids, dynamic_rows.read(self.embeddings, ids + self.members.starts[table])

    def assign_to(self, table: int, ids: Any, vectors: Any) -> None:
        """See `EmbeddingCollection.assign`."""
        ids, vectors = np.asarray(ids), np.asarray(vectors, self.variable_dtype)
        if (ids.size and ids.dtype.kind not in "iu") or vectors.shape != (*ids.shape, self.output_dim):
            raise ValueError(
                f"Expected integer `ids`, and `vectors` of shape {(*ids.shape, self.output_dim)}; received "
                f"{ids.dtype} and {vectors.shape}."
            )
        if len(invalid := ids[(ids < 0) | (ids >= self.members.sizes[table])]):
            raise ValueError(f"{self.members.out_of_range_messages()[table]} {invalid[0]}")
        vectors = vectors.reshape(-1, self.output_dim)
        rows, firsts = dynamic_rows.distinct_assignments(ids.reshape(-1).astype(np.int64), vectors)
        update = tf.IndexedSlices(
            tf.constant(vectors[firsts]), tf.constant(rows + self.members.starts[table])
        )
        value = compat.stored(self.embeddings)
        for copy in value.values if isinstance(value, compat.DistributedVariable) else [value]:
            copy.scatter_update(update)


class RawStack(_WithSavedTables, dynamic_embedding.DynamicEmbedding):
    """Tables with raw IDs. Its own IDs are the results of `keys.stacked_keys`."""

    def __init__(self, layer: str, tables: Mapping[str, TableConfig], **options: Any):
        sizes, counts = zip(
            *(dynamic_embedding.partitioned(one.input_dim) for one in tables.values()), strict=True
        )
        first = next(iter(tables.values()))
        super().__init__(
            sum(sizes),
            first.output_dim,
            min_count=first.min_count,
            eviction=first.eviction,
            embeddings_initializer=first.initializer,
            **options,
        )
        self.members = Members.of(layer, list(tables), sizes, counts)
        self._seeds = np.array([keys.seed_of(one.initializer) for one in tables.values()])

    def _division(self) -> dynamic_embedding.Division:
        members, seeds = self.members, self._seeds.repeat(self.members.units)[:, None]
        return dynamic_embedding.Division(
            self.capacity, members, seeds, int(members.sizes[0]), [len(members.names)]
        )

    def build(self, input_shape: Any = None) -> None:
        """See `keras.Layer`."""
        super().build(input_shape)
        for weight in self.weights:
            register(weight, self.members)

    def to_ids(self, inputs: tf.Tensor) -> tf.Tensor:
        """See `FixedStack`."""
        return keys.as_integers(inputs)

    def find(
        self, bags: Bags, tables: np.ndarray, operations: Operations, training: bool
    ) -> tuple[tf.Tensor, tf.Tensor]:
        """See `FixedStack`."""
        with tf.device(HOST):
            stacked = keys.stacked_keys(bags.ids, tf.gather(tables, bags.features))
        admits = training and self._table.variable.trainable
        return dynamic_lookup.stacked_rows(self._table, self.fallback, stacked, admits)

    def keys_of(self, table: int, ids: Any) -> tf.Tensor:
        """Returns what the methods of `DynamicEmbedding` take for some IDs of one table."""
        return keys.stacked_keys(self._as_dense_ids(ids), tf.constant(table, tf.int64))

    def items_of(self, table: int, batch_size: int) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """See `EmbeddingCollection.items`."""
        rows = range(*self.members.bounds(self.capacity)[table : table + 2])
        return (
            (keys.ids_in_stack(k), vectors)
            for k, vectors in dynamic_rows.items(self._table, batch_size, rows)
        )

    def assign_to(self, table: int, ids: Any, vectors: Any) -> None:
        """See `EmbeddingCollection.assign`."""
        self.assign(self.keys_of(table, ids), vectors)

    def statistics_by_table(self) -> dict[str, dict[str, int]]:
        """See `EmbeddingCollection.statistics`."""
        return dict(
            zip(
                self.members.names, self._table.counts_of(np.asarray(self._table.maps[0].totals)), strict=True
            )
        )


def create(layer: str, tables: Mapping[str, TableConfig], **options: Any) -> list[FixedStack | RawStack]:
    """Returns the stacks of some tables. They do not depend on the order of the tables."""
    groups: dict[Hashable, list[dict[str, TableConfig]]] = collections.defaultdict(lambda: [{}])
    for name, table in sorted(tables.items()):
        same = groups[_kind_of(table)]
        if table.raw_ids and same[-1]:
            num_rows = sum(one.input_dim for one in (table, *same[-1].values()))
            same += [{}] * (len(same[-1]) == keys.MAX_STACKED or num_rows > _MAX_RAW_ROWS)
        same[-1][name] = table
    stacks, seen = [], collections.Counter[str]()
    for own in (own for same in groups.values() for own in same):
        first = next(iter(own.values()))
        seen[name := f"{'raw_' * first.raw_ids}width_{first.output_dim}"] += 1
        kind, name = (
            RawStack if first.raw_ids else FixedStack,
            name + f"_part_{seen[name]}" * (seen[name] > 1),
        )
        stacks.append(kind(layer, own, name=name, **options))
        stacks[-1].trainable &= first.trainable
    return stacks


def _kind_of(table: TableConfig) -> Hashable:
    shape = dynamic_embedding.partitioned(table.input_dim)[0], table.output_dim
    initial = table.raw_ids and keys.InitialRows.like(table.initializer, shape, tf.float32)
    return table.output_dim, table.trainable, table.min_count, table.eviction, initial
