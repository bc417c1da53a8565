"""Assigns, removes and lists the rows of a dynamic table by ID, wherever it is, in chunks of bounded size."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.layers import dynamic_lookup
from tfdist_ext._src.sharding import disk_table
from tfdist_ext._src.sharding.dynamic import editing
from tfdist_ext._src.sharding.dynamic import keys as keys_lib
from tfdist_ext._src.sharding.dynamic.maps import KEY, Total
from tfdist_ext._src.sharding.dynamic.shards import Slots
from tfdist_ext._src.sharding.dynamic.table import DynamicTable
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.sharding.storage.by_keys import slots_to_reset
from tfdist_ext._src.sharding.variable import rows_per_chunk
from tfdist_ext._src.step import replica_state


def assign(table: DynamicTable, ids: tf.Tensor, vectors: Any) -> None:
    """See `DynamicEmbedding.assign`."""
    _require_outside_of_steps(table, "assign")
    vectors, shape = np.asarray(vectors), (*ids.shape, table.variable.shape[1])
    if vectors.shape != shape:
        raise ValueError(
            f"Argument `vectors` must have shape {shape}, one row for each ID; received {vectors.shape}."
        )
    vectors, ids = vectors.reshape(-1, shape[-1]), tf.reshape(ids, [-1])
    keys, firsts = distinct_assignments(table.keys_of(ids).numpy(), vectors)
    chunks, digest = _chunks(table, keys), _digest(table, keys)

    def values_of(chunk: slice) -> np.ndarray:
        with np.errstate(over="ignore"):
            return vectors[firsts[chunk]].astype(table.variable.dtype)

    for chunk in chunks:
        if not (is_finite := np.isfinite(values := values_of(chunk)).all(1)).all():
            raise ValueError(
                f"Argument `vectors` must be finite in {values.dtype}; row {firsts[chunk][~is_finite][0]} is not."
            )
        digest = zlib.crc32(values.tobytes(), digest)
    _require_same_on_workers(table, "assign", digest)
    _require_room(table, keys, chunks)
    slots = _slots(table)
    for chunk in chunks:
        editing.assign(table, keys[chunk], values_of(chunk), slots)
    table.journal.add(digest, assign, ids, vectors)


def distinct_assignments(ids: np.ndarray, vectors: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the ascending distinct IDs and a position of each. Raises a `ValueError` if one has two vectors."""
    distinct, firsts, places = np.unique(ids, return_index=True, return_inverse=True)
    (repeats,) = np.nonzero(firsts[places] != np.arange(len(places)))
    if len(differing := repeats[(vectors[repeats] != vectors[firsts[places[repeats]]]).any(1)]):
        raise ValueError(
            f"Argument `ids` has the same ID at positions {firsts[places[differing[0]]]} and {differing[0]}, with "
            "different vectors. Remove one of them."
        )
    return distinct, firsts


def remove(table: DynamicTable, ids: tf.Tensor) -> None:
    """See `DynamicEmbedding.remove`."""
    _require_outside_of_steps(table, "remove")
    keys, slots = np.unique(table.keys_of(ids)), _slots(table)
    _require_same_on_workers(table, "remove", digest := _digest(table, keys))
    for chunk in _chunks(table, keys):
        editing.remove(table, keys[chunk], slots)
    table.journal.add(digest, remove, ids)


def items(
    table: DynamicTable, batch_size: int, rows: range | None = None
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """See `DynamicEmbedding.items`."""
    _require_outside_of_steps(table, "items")
    rows, entries = rows or range(table.variable.shape[0]), table.maps[0].entries
    for start in rows[::batch_size]:
        keys = read(entries, np.arange(start, min(start + batch_size, rows.stop)))[:, KEY]
        (used,) = np.nonzero(keys != keys_lib.EMPTY)
        if len(used):
            vectors = read(table.variable, start + used)
            # A parameter server may have given a row to another ID meanwhile.
            is_kept = read(entries, start + used)[:, KEY] == keys[used]
            yield table.ids_of(keys[used][is_kept]), vectors[is_kept]


def read(variable: keras.Variable, rows: np.ndarray) -> np.ndarray:
    """Returns rows of a variable, wherever it is."""
    gather = disk_table.reader_of(variable) or compat.current_component(compat.stored(variable)).sparse_read
    return gather(tf.constant(rows)).numpy()


def _digest(table: DynamicTable, keys: np.ndarray) -> int:
    """Returns a checksum of one table's keys. Checkpoints store it, so it must not depend on the other tables."""
    if not table.rules.is_stacked or not len(keys):
        return zlib.crc32(keys.data)
    name = table.members.names[keys_lib.tables_in_stack(keys[:1])[0]]
    return zlib.crc32(keys_lib.within_table(keys).data, zlib.crc32(name.encode()))


def _chunks(table: DynamicTable, keys: np.ndarray) -> list[slice]:
    """Divides ascending keys between partitions, so that no chunk evicts the keys of another."""
    partitions = table.partition_of(keys)
    step = rows_per_chunk(table.variable.shape, tf.as_dtype(table.variable.dtype))
    starts = np.unique(np.searchsorted(partitions, partitions[::step]))
    return list(itertools.starmap(slice, itertools.pairwise([*starts, len(keys)])))


def _slots(table: DynamicTable) -> Slots:
    optimizers = compat.optimizers_built_for(table.variable)
    found = (pair for optimizer in optimizers for pair in slots_to_reset(optimizer, table.variable))
    return list({id(pair[0]): pair for pair in found}.values())


def _require_room(table: DynamicTable, keys: np.ndarray, chunks: list[slice]) -> None:
    room = table.partition_sizes
    needs_room = np.ones(len(keys), bool)
    if table.rules.eviction is None:
        room -= np.asarray(table.maps[0].totals)[:, Total.OCCUPIED]
        for chunk in chunks:
            needs_room[chunk] = ~dynamic_lookup.contains(
                table, tf.constant(table.ids_of(keys[chunk]))
            ).numpy()
    needed = np.bincount(table.partition_of(keys[needs_room]), minlength=len(room))
    if excess := np.maximum(needed - room, 0).sum():
        members, index = table.members, keys_lib.tables_in_stack(keys)[0] * table.rules.is_stacked
        argument = "input_dim" if table.rules.is_stacked else "capacity"
        raise ValueError(
            f"`{members.names[index]}` has no room for {excess} of the {len(keys)} IDs, so none was assigned. Increase "
            f"`{argument}` ({members.sizes[index]}) to 1.2 times the number of IDs"
            + (", or `remove` others first." if table.rules.eviction is None else ".")
        )


def _require_same_on_workers(table: DynamicTable, method: str, digest: int) -> None:
    if (partition := storage_of(table.variable).partition) is not None:
        name = f"`{method}` of a sharded `DynamicEmbedding` (call it on every worker)"
        if not task_comparison.is_same(partition.host.group, digest, name=name):
            raise ValueError(
                f"The workers passed different arguments to `{method}` of `{table.name}`, which is sharded over them. "
                "Pass all IDs on every worker; each applies those of its shard."
            )


def _require_outside_of_steps(table: DynamicTable, method: str) -> None:
    if not tf.executing_eagerly() or replica_state.current_replica() is not None:
        raise NotImplementedError(
            f"`{method}` of `{table.name}` cannot run in a step or `tf.function`. Call it between steps, for example "
            "in a callback."
        )
