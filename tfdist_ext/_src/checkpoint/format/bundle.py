"""Are the tensors in a TensorFlow bundle those that were written?

The index file of a bundle carries a CRC-32C of every tensor, and TensorFlow compares it whenever it reads one.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.checkpoint.format.bundle_index import bundle_slices

# TensorFlow's reader gives a file that is too short as IndexError, a missing one as ValueError, other damage by name.
_DAMAGE = (tf.errors.OpError, ValueError, IndexError, RuntimeError, OSError)


def verify_bundle(prefix: str) -> str | None:
    """Reads every tensor once; no more than one slice is in memory at a time.

    Args:
        prefix: Of the bundle, whose files are `prefix.index` and `prefix.data-0000i-of-0000n`.

    Returns:
        The first problem as one sentence that names the tensor, or None if there is none.
    """
    name = os.path.basename(prefix)
    try:
        tensors = bundle_slices(prefix)
    except _DAMAGE as error:
        return f"The index of {name} cannot be read: {_first_line(error)}"
    for tensor in sorted(tensors):
        try:
            for stored in tensors[tensor]:
                stored.read()
        except _DAMAGE as error:
            return f"Tensor {tensor} of {name} is damaged: {_first_line(error)}"
    return None


def read_tensors(prefix: str, keys: Iterable[str] | None = None) -> dict[str, Any]:
    """Returns some or all tensors of a bundle as NumPy values.

    Raises:
        ValueError: The bundle is missing or damaged.
    """
    try:
        reader = tf.train.load_checkpoint(prefix)
        keys = reader.get_variable_to_shape_map() if keys is None else keys
        return {key: reader.get_tensor(key) for key in keys}
    except _DAMAGE as error:
        raise ValueError(f"{prefix} is missing or damaged: {_first_line(error)}") from error


def _first_line(error: Exception) -> str:
    text = getattr(error, "message", None) or str(error)
    return text.strip().split("\n")[0]
