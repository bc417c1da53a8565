"""What the task that holds shards of dynamic tables does for a lookup and for an update."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Sequence

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import shares_buffers
from tfdist_ext._src.sharding import disk_table, kernels, sparse_gradients
from tfdist_ext._src.sharding.dynamic import functions, index
from tfdist_ext._src.sharding.dynamic.directory import Directory
from tfdist_ext._src.sharding.dynamic.keys import MAX_STACKED
from tfdist_ext._src.sharding.dynamic.maps import Handles
from tfdist_ext._src.sharding.dynamic.table import DynamicTable
from tfdist_ext._src.sharding.stacking import Parts, joined
from tfdist_ext._src.sharding.variable import is_sharded

# The slots of an optimizer with their initial values; None for that of the row.
Slots = Sequence[tuple[keras.Variable, float | None]]
# The graph of a function grows with its shards, so a large stack calls one function for each group of this many.
_GROUP_SIZE = 32
# Smaller maps stay in the CPU's caches, and do not repay the time that loading the kernels takes.
MIN_COMPILED_ROWS = 2**15


class Shard:
    """The partitions of a table that one task holds, on the device of the current replica.

    Attributes:
        table: The table.
        rows: The plain variable of the rows.
    """

    def __init__(self, table: DynamicTable, position: int):
        self.table, self._position = table, position
        self.rows = self.part(table.variable)

    def part(self, variable: keras.Variable) -> tf.Variable:
        """Returns this shard of one of the table's variables or slots."""
        return compat.current_component(compat.parts_of(compat.stored(variable))[self._position])

    def partitions(self) -> np.ndarray:
        """Returns the numbers of its partitions."""
        # While a SavedModel is traced, one variable stands for all shards.
        is_whole = self.rows.shape[0] == self.table.maps[0].entries.shape[0]
        return np.arange(self.table.num_partitions) if is_whole else self.table.partitions_in(self._position)

    def geometry(self) -> np.ndarray:
        """Returns its part of `Handles.geometry`."""
        members, own = self.table.members, self.partitions()
        bounds = members.bounds(members.count)
        places = own.searchsorted(bounds)
        firsts, buckets = (
            own.take(places[:-1], mode="clip") - bounds[:-1],
            index.num_buckets(self.rows.shape[0]),
        )
        columns = members.sizes // members.units, firsts, np.diff(places), members.units, buckets
        missing = MAX_STACKED - len(firsts) if self.table.rules.is_stacked else 0
        return np.pad(np.stack(np.broadcast_arrays(*columns), 1), [[0, missing], [0, 0]])

    def gather(self, rows: tf.Tensor) -> tf.Tensor:
        """Returns the values of rows."""
        if (read_from_disk := disk_table.reader_of(self.table.variable)) is not None:
            return read_from_disk(rows)
        return tf.raw_ops.ResourceGather(resource=self.rows.handle, indices=rows, dtype=self.rows.dtype)


def read(shards: Sequence[Shard], keys: Sequence[tf.Tensor], after: Sequence[tf.Tensor]) -> tf.Tensor:
    """Returns the joined results of `functions.completed`.

    Args:
        shards: Shards on one device, of tables with equal rules.
        keys: Keys of each.
        after: Results of `Storage.mark`, to read what was there when it was called. The caller orders later updates.
    """
    groups, first = _groups(shards), shards[0]
    if not groups:
        return tf.zeros([0, first.rows.shape[1] + 1], first.rows.dtype)
    with _on_their_task(first):
        return joined(
            [_read([shards[i] for i in group], [keys[i] for i in group], after) for group in groups]
        )


def _read(shards: Sequence[Shard], keys: Sequence[tf.Tensor], after: Sequence[tf.Tensor]) -> tf.Tensor:
    with tf.control_dependencies(after):
        whole = tf.identity(joined(keys))
    maps, parts = maps_of(shards), Parts.of(keys)
    kind = _implementation(shards) if after else Directory  # Only synchronous steps mark their lookups.
    rows = functions.rows_of(kind, maps, whole, parts.lengths)
    values = list(map(Shard.gather, shards, parts.split(rows)))
    result = functions.completed(
        (kind, shards[0].table.rules), maps, whole, parts.lengths, rows, joined(values)
    )
    for tensor in filter(tf.is_symbolic_tensor, (rows, *values, result) if after else ()):
        compat.run_independently(tensor.op)
    return result


def update(
    shards: Sequence[Shard], gradients: Sequence[tf.IndexedSlices], slots: Sequence[Slots]
) -> list[tf.IndexedSlices]:
    """Counts a step, and admits the keys that are due. Returns the gradient of each shard's rows.

    Args:
        shards: Shards on one device, of different tables with equal rules.
        gradients: For each, the gradient of its keys.
        slots: For each, its slots. Their dtypes and initial values are equal.
    """
    results = [(gradient.values, gradient.indices) for gradient in gradients]
    with _on_their_task(shards[0]):
        for group in _groups(shards):
            own = _update(*zip(*((shards[i], gradients[i], slots[i]) for i in group), strict=True))
            for position, result in zip(group, own, strict=True):
                results[position] = result
        shapes = {shape: tf.constant(shape, tf.int64) for shape in (tuple(s.rows.shape) for s in shards)}
    return [
        tf.IndexedSlices(values, sparse_gradients.distinct(rows), shapes[tuple(shard.rows.shape)])
        for shard, (values, rows) in zip(shards, results, strict=True)
    ]


def _update(
    shards: Sequence[Shard], gradients: Sequence[tf.IndexedSlices], slots: Sequence[Slots]
) -> list[tuple[tf.Tensor, tf.Tensor]]:
    reset = [
        [(shard.rows, None), *((shard.part(slot), value) for slot, value in own)]
        for shard, own in zip(shards, slots, strict=True)
    ]
    gradients = list(map(sparse_gradients.summed, gradients))
    keys = [gradient.indices for gradient in gradients]
    values, rows, lengths, rejections = functions.updated(
        (
            _implementation(shards),
            shards[0].table.rules,
            tuple((part.dtype, value) for part, value in reset[0]),
        ),
        maps_of(shards, is_updating=True),
        [[part.handle for part, _ in same] for same in zip(*reset, strict=True)],
        joined(keys),
        Parts.of(keys).lengths,
        joined([gradient.values for gradient in gradients]),
        tf.constant([shard.table.not_by_keys_message for shard in shards]),
    )
    if not index.is_on_server(shards[0].rows):  # A server cannot run Python, so the chief watches its totals.
        _warn_of(rejections, [weakref.ref(shard.table) for shard in shards])
    parts = Parts(lengths)
    return list(zip(parts.split(values), parts.split(rows), strict=True))


def _implementation(shards: Sequence[Shard]) -> type[Directory]:
    """Selects the kernels in the graph of a synchronous strategy. Any other may be saved, or run in another process."""
    strategy, first = tf.distribute.get_strategy(), shards[0].rows
    if compat.is_one_device(strategy) or isinstance(strategy, tf.distribute.ParameterServerStrategy):
        return Directory
    if (
        tf.executing_eagerly()
        or compat.is_exporting()
        or index.is_on_server(first)
        or "CPU" not in first.device
    ):
        return Directory
    is_large = sum(shard.rows.shape[0] for shard in shards) >= MIN_COMPILED_ROWS
    if not is_large or kernels.load() is None or not shares_buffers():
        return Directory
    from tfdist_ext._src.sharding.dynamic import compiled

    return compiled.CompiledDirectory


def _warn_of(rejections: tf.Tensor, tables: Sequence[weakref.ref[DynamicTable]]) -> None:
    def warn(counts: np.ndarray) -> bool:
        for table in filter(None, (tables[position]() for position in np.flatnonzero(counts).tolist())):
            table.warn_of_rejections()
        return True

    has_rejected = tf.reduce_any(rejections > 0)
    tf.cond(has_rejected, lambda: tf.numpy_function(warn, [rejections], tf.bool), lambda: tf.constant(False))


def _groups(shards: Sequence[Shard]) -> list[list[int]]:
    """Divides the positions of the shards that have partitions. The others receive no keys."""
    filled = [position for position, shard in enumerate(shards) if shard.rows.shape[0]]
    size = _GROUP_SIZE if len(filled) >= 2 * _GROUP_SIZE else 2 * _GROUP_SIZE
    return [filled[start : start + size] for start in range(0, len(filled), size)]


def _on_their_task(shard: Shard) -> contextlib.AbstractContextManager[object]:
    is_elsewhere = index.is_on_server(shard.rows) or is_sharded(shard.table.maps[0].entries)
    is_elsewhere &= not compat.is_exporting()  # The process that loads a SavedModel has no such task.
    return tf.device(shard.rows.device) if is_elsewhere else contextlib.nullcontext()


def maps_of(shards: Sequence[Shard], is_updating: bool = False) -> list[Handles]:
    """Returns the resources of each map of some shards, on the current device."""
    geometry, results = tf.constant(np.stack([shard.geometry() for shard in shards]), tf.int64), []
    for same in zip(*(shard.table.maps for shard in shards), strict=True):
        entries = [shard.part(one.entries) for shard, one in zip(shards, same, strict=True)]
        totals = [shard.part(one.totals).handle for shard, one in zip(shards, same, strict=True)]
        # An update locks all of them, so concurrent ones must do so in the same order.
        mutexes = index.mutexes_of(sorted(entries, key=id) if is_updating else entries)
        results.append(
            Handles([one.handle for one in entries], totals, index.handles_of(entries), mutexes, geometry)
        )
    return results
