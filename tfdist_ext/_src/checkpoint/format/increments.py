"""Reads the variables of a checkpoint, whether it is full or incremental.

The bundle of an incremental checkpoint lacks some of the tensors in its manifest. In their place it has pieces:

    KEY/.changed/START-STOP/offsets    int32, ascending: the rows from START to STOP that changed, minus START
    KEY/.changed/START-STOP/values     those rows

The pieces of a tensor do not overlap. All other rows are those of the previous link, which is a sibling folder.
"""

from __future__ import annotations

import bisect
import collections
import functools
import os
import pathlib
import re
import threading
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, json_input
from tfdist_ext._src.checkpoint.format.bundle_index import StoredSlice, bundle_slices
from tfdist_ext._src.checkpoint.format.manifest import FILE_NAME, Manifest

Spec = tuple[str, tuple[int, ...]]
CHANGED = "/.changed/"
_PIECE = re.compile(r"(.+)/\.changed/(\d+)-(\d+)/(?:offsets|values)", re.DOTALL)


def piece_keys(key: str, start: int, stop: int) -> list[str]:
    """Returns the keys of the offsets and of the values of a piece."""
    return [f"{key}{CHANGED}{start}-{stop}/{part}" for part in ("offsets", "values")]


def saved_specs(prefix: str) -> dict[str, Spec]:
    """Returns dtype and shape by key."""
    manifest = _incremental_manifest(prefix)
    if manifest is not None:
        return {tensor.name: (tensor.dtype, tensor.shape) for tensor in manifest.tensors}
    reader = tf.train.load_checkpoint(prefix)
    dtypes = reader.get_variable_to_dtype_map()
    return {
        key: (dtypes[key].name, tuple(shape))
        for key, shape in reader.get_variable_to_shape_map().items()
        if key != compat.OBJECT_GRAPH_KEY
    }


def stored_slices(prefix: str) -> dict[str, list[StoredSlice]]:
    """Returns the slices of each variable in row order. Reading one applies the changes of all later links.

    Raises:
        tf.errors.OpError: A link is missing or damaged.
    """
    manifest = _incremental_manifest(prefix)
    if manifest is None:
        return bundle_slices(prefix)
    found: dict[str, list[StoredSlice]] = {}
    missing, later = {tensor.name for tensor in manifest.tensors}, list[_Link]()
    for link in map(_Link, chain_of(prefix)):
        for key, slices in bundle_slices(link.prefix, missing & link.whole).items():
            changes = functools.partial(_with_changes, tuple(later), key) if later else None
            found[key] = [StoredSlice(*stored[:-1], changes) for stored in slices]
        missing -= link.whole
        if not missing:
            return found
        later.append(link)
    raise tf.errors.DataLossError(
        None, None, f"Neither {prefix} nor the checkpoints that it builds on have all rows of {min(missing)}."
    )


def chain_of(prefix: str) -> list[str]:
    """Returns the prefix of a bundle in its checkpoint and in all on which that builds, newest first."""
    manifest, (folder, bundle) = _incremental_manifest(prefix), os.path.split(prefix)
    bases = () if manifest is None else reversed(manifest.bases)
    return [prefix, *(os.path.join(os.path.dirname(folder), name, bundle) for name in bases)]


def _incremental_manifest(prefix: str) -> Manifest | None:
    path = pathlib.Path(prefix).with_name(FILE_NAME)
    manifest = Manifest.from_json(json_input.read_bytes(path), source=str(path)) if path.exists() else None
    return manifest if manifest is not None and manifest.bases else None


class _Link:
    """The bundle of one checkpoint of a chain.

    Attributes:
        prefix: The bundle.
        whole: The keys of the tensors that it stores completely.
    """

    def __init__(self, prefix: str):
        self.prefix, self.whole = prefix, set[str]()
        pieces = collections.defaultdict(set)
        for name in tf.train.load_checkpoint(prefix).get_variable_to_shape_map():
            if match := _PIECE.fullmatch(name):
                pieces[match[1]].add((int(match[2]), int(match[3])))
            else:
                self.whole.add(name)
        self._pieces = {key: sorted(ranges) for key, ranges in pieces.items()}
        # A piece spans many consecutive slices, and each parameter server is restored by its own thread.
        self._latest: dict[int, tuple[list[str], np.ndarray, np.ndarray]] = {}

    def changes(
        self, key: str, dtype: tf.DType, start: int, stop: int
    ) -> list[tuple[np.ndarray, np.ndarray]]:
        """Returns the changed rows from `start` to `stop`, as pairs of row numbers and values."""
        pieces, found = self._pieces.get(key, []), []
        first = bisect.bisect_right(pieces, start, key=lambda piece: piece[1])
        for piece in pieces[first : bisect.bisect_left(pieces, stop, key=lambda piece: piece[0])]:
            rows, values = self._read(key, dtype, *piece)
            some = slice(*np.searchsorted(rows, [start, stop]))
            found.append((rows[some], values[some]))
        return found

    def _read(self, key: str, dtype: tf.DType, start: int, stop: int) -> tuple[np.ndarray, np.ndarray]:
        names, thread = piece_keys(key, start, stop), threading.get_ident()
        if thread not in self._latest or self._latest[thread][0] != names:
            with tf.device("/device:CPU:0"):
                offsets, values = tf.raw_ops.RestoreV2(
                    prefix=self.prefix,
                    tensor_names=names,
                    shape_and_slices=["", ""],
                    dtypes=[tf.int32, dtype],
                )
            self._latest[thread] = names, offsets.numpy().astype(np.int64) + start, values.numpy()
        return self._latest[thread][1:]


def _with_changes(newest_first: Sequence[_Link], key: str, value: tf.Tensor, start: int) -> tf.Tensor:
    """Returns the rows `value`, which begin at row `start`, as the newest link has them."""
    is_changed, updates = np.zeros(value.shape[0], bool), []
    for link in newest_first:
        for rows, values in link.changes(key, value.dtype, start, start + len(is_changed)):
            is_new = ~is_changed[rows - start]
            is_changed[rows - start] = True
            updates.append((rows[is_new] - start, values[is_new]))
    if not is_changed.any():
        return value
    rows, values = map(np.concatenate, zip(*updates, strict=True))
    with tf.device("/device:CPU:0"):
        indices, changed = tf.constant(rows[:, None]), tf.constant(values)
    with tf.device(value.device):
        return tf.tensor_scatter_nd_update(value, indices, changed)
