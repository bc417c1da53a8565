"""Runs the loops of `kernels/map_loops.py` on the variables and hash tables of ID maps. It requires Numba."""

from __future__ import annotations

import itertools

import numpy as np
import tensorflow as tf

from tfdist_ext._src.sharding import repeats
from tfdist_ext._src.sharding.dynamic import index
from tfdist_ext._src.sharding.dynamic.directory import DIGEST_FACTOR, Admitted, Directory, Keys, Prepare
from tfdist_ext._src.sharding.dynamic.keys import VERSION
from tfdist_ext._src.sharding.dynamic.maps import ENTRY_WIDTH, PRIME, Maps, Total
from tfdist_ext._src.sharding.kernels import loops, map_loops
from tfdist_ext._src.sharding.kernels.buffers import Matrix, in_place
from tfdist_ext._src.sharding.stacking import Parts, positions_of


class _CompiledMaps(Maps):
    """Reads with loops that prefetch. TensorFlow's operations wait for each cache miss in turn."""

    @property
    def entries(self) -> list[Matrix]:
        return [Matrix(handle, tf.int64, ENTRY_WIDTH) for handle in self._handles.entries]

    def find(self, keys: tf.Tensor, parts: Parts) -> tf.Tensor:
        def find(keys: np.ndarray, lengths: np.ndarray, *tables: np.ndarray) -> np.ndarray:
            rows, version = repeats.aligned(keys.shape, np.int64), np.array([VERSION])
            for own, *table in zip(_slices(lengths), tables[::2], tables[1::2], strict=True):
                map_loops.probe(keys[own], rows[own], *table)
                # Every hash table has this key. With another layout of the buckets, IDs would silently lose their rows.
                map_loops.probe(version, found := np.empty_like(version), *table)
                if not found[0]:
                    raise RuntimeError("Cannot read TensorFlow's hash tables. Set TFDIST_EXT_KERNELS=0.")
            return rows

        tables = [tensor for handle in self._handles.indices for tensor in index.buckets_of(handle)]
        return tf.ensure_shape(tf.numpy_function(find, [keys, parts.lengths, *tables], tf.int64), [None])

    def gather(self, rows: tf.Tensor, parts: Parts) -> tf.Tensor:
        def gather(rows: np.ndarray, lengths: np.ndarray, *entries: np.ndarray) -> np.ndarray:
            found = repeats.aligned((len(rows), ENTRY_WIDTH), np.int64)
            for own, matrix in zip(_slices(lengths), entries, strict=True):
                loops.take(matrix, rows[own], found[own])
            return found

        inputs = [rows, parts.lengths, *map(Matrix.read, self.entries)]
        return tf.ensure_shape(tf.numpy_function(gather, inputs, tf.int64), [None, ENTRY_WIDTH])


class CompiledDirectory(Directory):
    """A `Directory` for a graph that stays in this process, and for maps that no other thread updates."""

    maps: _CompiledMaps
    _maps_class = _CompiledMaps

    def _count(self, keys: Keys, limit: int | None = None) -> tuple[tf.Tensor, tf.Tensor]:
        def count(
            keys: np.ndarray, lengths: np.ndarray, steps: np.ndarray, found: np.ndarray, *entries: np.ndarray
        ) -> list[np.ndarray]:
            rows, counts = found.copy(), np.empty_like(found)
            for own, matrix in zip(_slices(lengths), entries, strict=True):
                map_loops.count(limit or tf.int64.max, keys[own], steps[own], rows[own], counts[own], matrix)
            return [rows, counts]

        inputs = keys.values, keys.parts.lengths, self._steps(self._partitions(keys)), self.maps.find(*keys)
        rows, counts = in_place(count, inputs, self.maps.entries, [tf.int64] * 2)
        return tf.ensure_shape(rows, [None]), tf.ensure_shape(counts, [None])

    def _admit(self, new: Keys, eviction: str | None, prepare: Prepare) -> Admitted:
        def admit(*arrays: np.ndarray) -> list[np.ndarray]:
            keys, lengths, partitions, first_rows, sizes, totals, *entries = arrays
            rows, totals = np.empty_like(keys), totals.copy()
            totals[:, Total.STEP] += 1
            totals[:, Total.DIGEST] = totals[:, Total.DIGEST] * DIGEST_FACTOR % PRIME
            shared = eviction is not None, eviction == "frequency", first_rows, sizes, totals
            for own, matrix in zip(_slices(lengths), entries, strict=True):
                order = keys[own].argsort()[::-1] + own.start
                found = np.full(len(order), -1)
                map_loops.admit(*shared, keys[order], partitions[order], found, matrix)
                rows[order] = found
            return [rows, totals]

        maps = self.maps
        inputs = new.values, new.parts.lengths, self._partitions(new), maps.first_rows, maps.sizes
        rows, totals = in_place(admit, [*inputs, self.totals], maps.entries, [tf.int64] * 2)
        rows, totals = tf.ensure_shape(rows, [None]), tf.ensure_shape(totals, self.totals.shape)
        positions = positions_of(rows >= 0)
        admitted, rows = new.take(positions), tf.gather(rows, positions)
        with tf.control_dependencies([tf.group(prepare(admitted, rows))]):
            committed = maps.commit(admitted.values, rows, admitted.parts.owners(), totals)
        with tf.control_dependencies([committed]):
            return Admitted(positions, tf.identity(rows), new.parts.lengths - admitted.parts.lengths)


def _slices(lengths: np.ndarray) -> list[slice]:
    bounds = itertools.accumulate(lengths.tolist(), initial=0)
    return [slice(*pair) for pair in itertools.pairwise(bounds)]
