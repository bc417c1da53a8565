"""Assigns and removes keys in the shards that this process can address, outside of training steps."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.dynamic import index, shards
from tfdist_ext._src.sharding.dynamic.directory import Directory, Keys
from tfdist_ext._src.sharding.dynamic.maps import Handles, scatter
from tfdist_ext._src.sharding.dynamic.shared import shared
from tfdist_ext._src.sharding.dynamic.table import DynamicTable
from tfdist_ext._src.sharding.stacking import Parts, positions_of
from tfdist_ext._src.sharding.variable import shards_of

# The dtype and the initial value of the table and of each slot; None for the value of the row.
_InitialValues = tuple[tuple[tf.DType, float | None], ...]


class _Copy(shards.Shard):
    """A shard on one of the devices that mirror it."""

    def __init__(self, table: DynamicTable, position: int, number: int):
        self._number = number
        super().__init__(table, position)

    def part(self, variable: keras.Variable) -> tf.Variable:
        return _copies(shards_of(variable)[self._position])[self._number]


def assign(table: DynamicTable, keys: np.ndarray, vectors: np.ndarray, slots: shards.Slots) -> None:
    """Gives ascending, distinct keys rows with these values and initial slots. It counts as a step that has them."""
    for shard, own in _divided(table, keys):
        with tf.device(shard.rows.device):
            initial, *arguments = _arguments(shard, slots, keys[own])
            rejections = _assigned((table.rules.eviction, initial), *arguments, tf.constant(vectors[own]))
        if rejections.numpy().any():  # Asynchronous workers have taken the room.
            table.warn_of_rejections()


def remove(table: DynamicTable, keys: np.ndarray, slots: shards.Slots) -> None:
    """Removes ascending, distinct keys from all maps, and clears their rows and slots."""
    for shard, own in _divided(table, keys):
        with tf.device(shard.rows.device):
            _removed(*_arguments(shard, slots, keys[own]), tf.zeros(shard.rows.shape[1:], shard.rows.dtype))


def _copies(part: tf.Variable) -> Sequence[tf.Variable]:
    return part.values if isinstance(part, compat.DistributedVariable) else [part]


def _divided(table: DynamicTable, keys: np.ndarray) -> Iterator[tuple[shards.Shard, np.ndarray]]:
    """Yields shards without keys too, so that the totals do not depend on the number of shards."""
    partitions = table.partition_of(keys)
    for position, part in enumerate(shards_of(table.variable)):
        for number in range(len(_copies(part)) if part.shape[0] else 0):
            shard = _Copy(table, position, number)
            yield shard, np.isin(partitions, shard.partitions())


def _arguments(
    shard: shards.Shard, slots: shards.Slots, keys: np.ndarray
) -> tuple[_InitialValues, list[Handles], list[tf.Tensor], tf.Tensor]:
    parts = [(shard.rows, None), *((shard.part(slot), value) for slot, value in slots)]
    initial = tuple((part.dtype, value) for part, value in parts)
    return initial, shards.maps_of([shard], True), [part.handle for part, _ in parts], tf.constant(keys)


@shared
def _assigned(
    static: tuple[str | None, _InitialValues],
    maps: Sequence[Handles],
    variables: Sequence[tf.Tensor],
    keys: tf.Tensor,
    vectors: tf.Tensor,
) -> tf.Tensor:
    eviction, initial = static

    def prepare(admitted: Keys, rows: tf.Tensor) -> list[tf.Operation]:
        return _reset(initial, variables, rows, tf.gather(vectors, tf.searchsorted(keys, admitted.values)))

    def record() -> tf.Tensor:
        rows, rejections = Directory(maps[0]).record(Keys(keys, Parts.of([keys])), eviction, None, prepare)
        kept = positions_of(rows >= 0)
        with tf.control_dependencies(
            _reset(initial, variables, tf.gather(rows, kept), tf.gather(vectors, kept))
        ):
            return tf.identity(rejections)

    return index.locked(maps[0].mutexes, record)


@shared
def _removed(
    initial: _InitialValues,
    maps: Sequence[Handles],
    variables: Sequence[tf.Tensor],
    keys: tf.Tensor,
    zeros: tf.Tensor,
) -> list[tf.Tensor]:
    def free() -> list[tf.Tensor]:
        rows, *others = (Directory(one).remove(Keys(keys, Parts.of([keys]))) for one in maps)
        cleared = _reset(initial, variables, rows, tf.tile(zeros[None], [tf.size(rows), 1]))
        with tf.control_dependencies(cleared):
            return [tf.size(one) for one in (rows, *others)]

    return index.locked([mutex for one in maps for mutex in one.mutexes], free)


def _reset(
    initial: _InitialValues, variables: Sequence[tf.Tensor], rows: tf.Tensor, vectors: tf.Tensor
) -> list[tf.Operation]:
    values = [
        tf.cast(vectors, dtype) if value is None else tf.constant(value, dtype) for dtype, value in initial
    ]
    return scatter(variables, [rows] * len(values), values)
