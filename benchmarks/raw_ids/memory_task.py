"""Measures the memory that a full map adds to its table, after as many evictions as it has rows."""

from __future__ import annotations

import ctypes
import gc
import json

import keras
import tensorflow as tf

from benchmarks.scaling.workloads import PREFIX
from tfdist_ext.layers import DynamicEmbedding

# The hash table of the second is twice as large as for 1,460,000 rows, which is the worst case.
_CAPACITIES, _BATCH_SIZE = (1_000_000, 1_480_000), 20_000


class _MallocInfo(ctypes.Structure):
    _fields_ = (("sizes", ctypes.c_size_t * 10),)


def _allocated_bytes() -> int:
    """Returns the bytes in use according to glibc. Resident memory varies by tens of MB with its free lists."""
    gc.collect()
    info = ctypes.CDLL(None).mallinfo2
    info.restype = _MallocInfo
    sizes = info().sizes
    return sizes[4] + sizes[7]  # `hblkhd` and `uordblks`.


def _filled(capacity: int) -> DynamicEmbedding:
    layer, optimizer = DynamicEmbedding(capacity, 1), keras.optimizers.SGD()
    for start in range(0, 2 * capacity, _BATCH_SIZE):
        with tf.GradientTape() as tape:
            rows = layer(tf.range(start, start + _BATCH_SIZE, dtype=tf.int64), training=True)
        optimizer.apply(tape.gradient(rows, layer.trainable_variables), layer.trainable_variables)
    return layer


def main() -> None:
    """Prints the bytes per admitted ID for each capacity."""
    layers, results = [_filled(2 * _BATCH_SIZE)], {}  # The first one traces the functions.
    for capacity in _CAPACITIES:
        before = _allocated_bytes()
        layers.append(_filled(capacity))
        results[capacity] = (_allocated_bytes() - before - 4 * capacity) / layers[-1].statistics()["occupied"]
    print(PREFIX + json.dumps(results))


if __name__ == "__main__":
    main()
