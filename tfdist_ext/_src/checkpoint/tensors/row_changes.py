"""Finds the rows of large variables that differ from a checkpoint, by a 64-bit fingerprint of each row.

Comparing contents costs a training step nothing, and sees every writer: optimizers, evictions, callbacks and plain
assignments. The fingerprints stay on the task that owns the rows.
"""

from __future__ import annotations

import concurrent.futures
import dataclasses
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.format.increments import piece_keys
from tfdist_ext._src.checkpoint.tensors import shares
from tfdist_ext._src.checkpoint.tensors.entries import Entry
from tfdist_ext._src.checkpoint.tensors.server_tensors import HERE, server_of
from tfdist_ext._src.sharding.layout import Block, RowLayout

# Smaller variables are stored whole in every checkpoint.
MIN_TRACKED_BYTES = 64 << 10
# A reader holds one piece of each link.
PIECE_BYTES = 1 << 20
_CHUNK_BYTES = 1 << 20
_MAX_OFFSET = 2**31 - 1
_DTYPES = (tf.bfloat16, tf.float16, tf.float32, tf.float64, tf.int8, tf.uint8, tf.int32, tf.int64)


class Place(NamedTuple):
    """Identifies some rows of a tensor, so that their fingerprints are never compared with those of others."""

    key: str
    dtype: str
    shape: tuple[int, ...]
    blocks: tuple[Block, ...]


def place_of(entry: Entry) -> Place | None:
    """Returns the rows of an entry, or None if they are not tracked. All workers decide alike for a key."""
    shape, dtype = entry.whole_shape, entry.tensor.dtype
    if entry.slice_spec or entry.axis or dtype not in _DTYPES:
        return None
    if math.prod(shape) * dtype.size < MIN_TRACKED_BYTES or not shape:
        return None
    layout = entry.layout or RowLayout.contiguous(shape[:1])
    return Place(entry.key, dtype.name, shape, tuple(layout.blocks_of(entry.shard, _MAX_OFFSET)))


@dataclasses.dataclass(frozen=True)
class Scanned:
    """A tracked entry.

    Attributes:
        entry: The value.
        place: Its rows.
        fingerprints: One for each row.
        changed: The positions of the rows with another fingerprint than before, as a column; None if none were known.
    """

    entry: Entry
    place: Place
    fingerprints: tf.Tensor
    changed: tf.Tensor | None

    @property
    def changed_bytes(self) -> int:
        """The size of `pieces`."""
        if self.changed is None:
            return self.entry.num_bytes
        return self.changed.shape[0] * (_row_bytes(self.entry.tensor) + tf.int32.size)

    def pieces(self) -> Iterator[Entry]:
        """Copies the changed rows, on the task that owns them."""
        assert self.changed is not None
        changed, value = self.changed.numpy()[:, 0], self.entry.tensor
        step = max(1, PIECE_BYTES // (_row_bytes(value) + tf.int32.size))
        for block in self.place.blocks:
            first, last = np.searchsorted(changed, [block.offset, block.offset + block.size])
            for start in range(first, last, step):
                own = changed[start : min(start + step, last)]
                rows = own + (block.start - block.offset)
                keys = piece_keys(self.place.key, rows[0], rows[-1] + 1)
                with tf.device(HERE):
                    offsets, indices = tf.constant((rows - rows[0]).astype(np.int32)), tf.constant(own)
                with tf.device(value.device):
                    values = tf.gather(value, indices)
                yield from (Entry(keys[0], "", offsets), Entry(keys[1], "", values))
        _end_sparse_reads(value)


class Scanner:
    """Computes fingerprints, on all parameter servers at once."""

    def __init__(self) -> None:
        self._functions: dict[tuple[str, tf.DType], Callable[..., tf.Tensor]] = {}

    def scan(self, entries: Sequence[Entry], before: Mapping[Place, tf.Tensor]) -> list[Scanned]:
        """Compares the tracked ones among `entries` with their fingerprints `before`. Runs between two updates."""
        tracked = [(entry, place) for entry in entries if (place := place_of(entry)) and place.blocks]
        for value in (entry.tensor for entry, _ in tracked if isinstance(entry.tensor, tf.Variable)):
            self._trace(value)

        def scan(entry: Entry, place: Place) -> Scanned:
            with compat.own_executor(), tf.device(_device_of(entry.tensor)):
                now = self._fingerprints(entry.tensor)
                changed = tf.where(tf.not_equal(now, before[place])) if place in before else None
            return Scanned(entry, place, now, changed)

        num_threads = max(shares.num_threads(), len({_device_of(entry.tensor) for entry, _ in tracked}))
        with concurrent.futures.ThreadPoolExecutor(num_threads, "checkpoint scanner") as threads:
            return list(threads.map(lambda pair: scan(*pair), tracked))

    def _trace(self, variable: tf.Variable) -> None:
        if (kind := (_device_of(variable), variable.dtype)) not in self._functions:
            self._functions[kind] = _in_chunks(*kind)

    def _fingerprints(self, value: tf.Tensor | tf.Variable) -> tf.Tensor:
        if not isinstance(value, tf.Variable):
            return _of_rows(value)
        return _read_chunks(self._functions[_device_of(value), value.dtype], value)


def digests(variables: Sequence[tf.Variable]) -> list[bytes]:
    """Returns one fingerprint for each variable. All parameter servers work at once, with no memory per row."""
    functions = {kind: _chained(*kind) for kind in {(_device_of(one), one.dtype) for one in variables}}

    def digest(variable: tf.Variable) -> bytes:
        with compat.own_executor(), tf.device(device := _device_of(variable)):
            return _read_chunks(functions[device, variable.dtype], variable).numpy().tobytes()

    with concurrent.futures.ThreadPoolExecutor(len(functions) or 1, "checkpoint scanner") as threads:
        return list(threads.map(digest, variables))


def _read_chunks(function: Callable[..., tf.Tensor], variable: tf.Variable) -> tf.Tensor:
    with tf.device(HERE):
        sizes = tf.constant([variable.shape[0], max(1, _CHUNK_BYTES // _row_bytes(variable))], tf.int64)
    found = function(variable.handle, sizes)
    _end_sparse_reads(variable)
    return found


def _in_chunks(device: str, dtype: tf.DType) -> Callable[..., tf.Tensor]:
    """Traces a function for variables. It holds no buffer, which a concurrent lookup would have to copy."""

    def fingerprints(handle: tf.Tensor, sizes: tf.Tensor) -> tf.Tensor:
        def add_chunk(start: tf.Tensor, found: Any) -> tuple[tf.Tensor, Any]:
            indices = tf.range(start, tf.minimum(start + step, num_rows))
            rows = tf.raw_ops.ResourceGather(resource=handle, indices=indices, dtype=dtype)
            return start + step, found.write(tf.cast(start // step, tf.int32), _of_rows(rows))

        with tf.device(device):
            num_rows, step = tf.unstack(sizes)
            size = tf.cast((num_rows + step - 1) // step, tf.int32)
            empty = tf.TensorArray(tf.int64, size, element_shape=[None], infer_shape=False)
            loop = tf.while_loop(lambda start, _: start < num_rows, add_chunk, (tf.zeros_like(step), empty))
            return loop[1].concat()

    return _traced(fingerprints, device)


def _chained(device: str, dtype: tf.DType) -> Callable[..., tf.Tensor]:
    """Like `_in_chunks`, for one fingerprint. Even one result per chunk would fragment the heap."""

    def digest(handle: tf.Tensor, sizes: tf.Tensor) -> tf.Tensor:
        def add_chunk(start: tf.Tensor, found: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
            indices = tf.range(start, tf.minimum(start + step, num_rows))
            rows = tf.raw_ops.ResourceGather(resource=handle, indices=indices, dtype=dtype)
            return start + step, _of_rows(tf.stack([found, _of_rows(tf.reshape(rows, [1, -1]))], axis=1))

        with tf.device(device):
            num_rows, step = tf.unstack(sizes)
            initial = tf.zeros_like(step), tf.zeros([1], tf.int64)
            return tf.while_loop(
                lambda start, _: start < num_rows, add_chunk, initial, parallel_iterations=1
            )[1]

    return _traced(digest, device)


def _traced(function: Callable[..., tf.Tensor], device: str) -> Callable[..., tf.Tensor]:
    with tf.device(device):
        specs = tf.TensorSpec([], tf.resource), tf.TensorSpec([2], tf.int64)
        return tf.function(function, autograph=False).get_concrete_function(*specs)


def _of_rows(rows: tf.Tensor) -> tf.Tensor:
    return tf.bitcast(tf.fingerprint(rows), tf.int64)


def _end_sparse_reads(value: tf.Tensor | tf.Variable) -> None:
    """Keeps the next dense read of a variable from copying it."""
    if isinstance(value, tf.Variable):
        with tf.device(value.device):
            tf.raw_ops.DisableCopyOnRead(resource=value.handle)


def _device_of(value: tf.Tensor | tf.Variable) -> str:
    return server_of(value.device) or HERE


def _row_bytes(value: tf.Tensor | tf.Variable) -> int:
    return math.prod(value.shape[1:]) * value.dtype.size
