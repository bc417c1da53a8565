"""Adds large variables to the bundle of a SavedModel, a bounded number of bytes at a time."""

from __future__ import annotations

import os
import shutil

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import heap

# A loader keeps all files open, so those of very large exports grow instead of their number.
_FILE_BYTES, _MAX_FILES = 32 << 20, 256


class BundleWriter:
    """Appends rows to variables that a SavedModel lists but has no values for.

    Args:
        folder: The SavedModel. It is incomplete until `finish` returns.
        num_bytes: The size of all rows that will be added.
    """

    def __init__(self, folder: str, num_bytes: int):
        self._folder, self._parts_folder = folder, os.path.join(folder, "parts")
        self._file_bytes = max(_FILE_BYTES, num_bytes // _MAX_FILES)
        os.rename(os.path.join(folder, "variables"), self._parts_folder)
        self._parts = [os.path.join(self._parts_folder, "variables")]
        self._pending: list[tuple[str, str, tf.Tensor]] = []
        self._pending_bytes = 0

    def add(self, key: str, num_rows: int, start: int, rows: tf.Tensor) -> None:
        """Stores consecutive rows of the variable `key`, which has `num_rows`."""
        size, *rest = rows.shape
        extents = ":".join([f"{start},{size}", *(f"0,{length}" for length in rest)])
        spec = "" if size == num_rows else " ".join([*map(str, (num_rows, *rest)), extents])
        self._pending.append((key, spec, rows))
        self._pending_bytes += rows.shape.num_elements() * rows.dtype.size
        if self._pending_bytes >= self._file_bytes:
            self._flush()

    def finish(self) -> None:
        """Joins the files with those of the other variables."""
        self._flush()
        tf.raw_ops.MergeV2Checkpoints(
            checkpoint_prefixes=self._parts,
            destination_prefix=os.path.join(self._folder, "variables", "variables"),
            delete_old_dirs=False,
        )
        shutil.rmtree(self._parts_folder)
        compat.write_fingerprint(self._folder)  # It includes a hash of the bundle's index.

    def _flush(self) -> None:
        if self._pending:
            self._parts.append(os.path.join(self._parts_folder, f"tables-{len(self._parts)}"))
            keys, specs, tensors = map(list, zip(*self._pending, strict=True))
            tf.raw_ops.SaveV2(
                prefix=self._parts[-1], tensor_names=keys, shape_and_slices=specs, tensors=tensors
            )
            self._pending, self._pending_bytes = [], 0
            heap.trim()
