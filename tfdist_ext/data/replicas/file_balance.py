"""Decides whether workers that repeat their own files would yield all examples equally often.

Each worker fills the same share of every step, so the examples of a worker that has fewer are seen more often.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.data import messages

_NUM_MEASURED_FILES, _NUM_READ_FILES = 64, 16
_MAX_READ_RECORDS, _MAX_READ_BYTES = 4096, 2 << 20
_MIN_SIZE_RATIO, _MIN_COUNT_RATIO = 0.9, 0.98
# An estimated number of records is trusted up to this many standard errors plus this fraction.
_NUM_ERRORS, _ESTIMATE_MARGIN = 4, 0.02
_CHANGE_COUNT = (
    "Filter",
    "IgnoreErrors",
    "FlatMap",
    "Interleave",
    "ParallelInterleave",
    "Unbatch",
    "TakeWhile",
)
_EFFECT = "so `repeat` would yield some examples more often than others"


def why_unbalanced(
    reader: tf.data.Dataset, later: Sequence[tf.data.Dataset], names: np.ndarray | None, num_workers: int
) -> str | None:
    """Returns why sharding by file could change the distribution of examples, or None.

    Args:
        reader: The stage that opens the files.
        later: The stages that read from it.
        names: The file names, or None if they are computed.
        num_workers: The number of workers.
    """
    inner = [kind for one in compat.dataset_functions(reader) for kind in compat.operation_types(one.graph)]
    stages = [*later, *compat.dataset_nodes(reader, compat.reader_inputs)]
    if "RepeatDataset" not in inner and not any(map(compat.repeats, stages)):
        return None
    kinds = [compat.dataset_type_name(stage).lstrip("_") for stage in later]
    kinds += [kind for kind in inner if kind.startswith(("Filter", "IgnoreErrors", "Unbatch", "TakeWhile"))]
    for kind in kinds:
        if kind.startswith(_CHANGE_COUNT):
            return (
                f"{messages.stage(kind)} may leave the workers with different numbers of examples, {_EFFECT}"
            )
    if names is None:
        return f"the sizes of the files are unknown and may differ, {_EFFECT}"
    formats = " ".join([compat.dataset_type_name(reader), *inner]).lower()
    try:
        is_even = len(names) % num_workers == 0 and _are_alike(list(names), formats)
    except tf.errors.OpError as error:
        return f"the files cannot be measured ({error.message.splitlines()[0]})"
    return None if is_even else f"the files do not divide evenly, {_EFFECT}"


def _are_alike(names: list[bytes], formats: str) -> bool:
    # A sample with a fixed stride could consist of one worker's files.
    sample = random.Random(0).sample(names, min(len(names), _NUM_MEASURED_FILES))
    sizes = [tf.io.gfile.stat(name).length for name in sample]
    if min(sizes) <= _MIN_SIZE_RATIO * max(sizes):
        return False
    if not any(kind in formats for kind in ("tfrecord", "textline", "csv")):
        return min(sizes) >= _MIN_COUNT_RATIO * max(sizes)
    heads = [_record_lengths(name, "tfrecord" in formats) for name in sample[:_NUM_READ_FILES]]
    if all(is_whole for _, is_whole in heads):
        counts = [len(lengths) for lengths, _ in heads]
        return min(counts) >= _MIN_COUNT_RATIO * max(counts)
    bounds = [_count_bounds(size, lengths) for size, (lengths, _) in zip(sizes, heads, strict=False)]
    return min(high for _, high in bounds) >= _MIN_COUNT_RATIO * max(low for low, _ in bounds)


def _count_bounds(size: int, lengths: list[int]) -> tuple[float, float]:
    """Estimates the number of records of a file from its first ones, up to a factor that all files share."""
    if not lengths:
        return 0.0, 0.0
    mean = float(np.mean(lengths))
    margin = _NUM_ERRORS * float(np.std(lengths)) / mean / math.sqrt(len(lengths)) + _ESTIMATE_MARGIN
    return size / mean / (1 + margin), size / mean * (1 + margin)


def _record_lengths(name: bytes, is_tfrecord: bool) -> tuple[list[int], bool]:
    """Returns the sizes of the first records of a file, and whether these are all."""
    open_file, framing = (tf.data.TFRecordDataset, 16) if is_tfrecord else (tf.data.TextLineDataset, 1)

    def read(compression: str) -> tuple[list[int], bool]:
        lengths: list[int] = []
        for records in open_file(name, compression).batch(64):
            lengths += [len(record) + framing for record in records.numpy()]
            if len(lengths) >= _MAX_READ_RECORDS or sum(lengths) >= _MAX_READ_BYTES:
                return lengths, False
        return lengths, True

    with tf.io.gfile.GFile(name.decode(), "rb") as file:
        start = file.read(2)
    if start == b"\x1f\x8b" or start.startswith(b"\x78"):
        with contextlib.suppress(
            tf.errors.DataLossError
        ):  # Uncompressed data can start with these bytes too.
            return read("GZIP" if start == b"\x1f\x8b" else "ZLIB")
    return read("")
