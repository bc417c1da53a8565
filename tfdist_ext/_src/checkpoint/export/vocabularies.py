"""Reads the vocabularies and bucket boundaries of a checkpoint without a model."""

from __future__ import annotations

import collections
import os
from typing import Any

from tfdist_ext._src.base import errors
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.selection import Selection
from tfdist_ext._src.checkpoint.stores.model_folders import open_to_read
from tfdist_ext._src.checkpoint.tensors import contents, names, saved_vocabularies, vocabularies
from tfdist_ext._src.checkpoint.workers import participants


def read_vocabularies(directory: str | os.PathLike[str], *, step: int | None = None) -> dict[str, list[Any]]:
    """Returns the vocabularies and bucket boundaries in a checkpoint, to build layers whose sizes depend on them.

    Runs on: any process, without communication.

    Args:
        directory: The directory or `fsspec` URL of a `TrainingCheckpointManager`, or that of `tfdist-ext train
            --checkpoints` if it has one model. It is only read.
        step: The checkpoint to read; None for the newest intact one.

    Returns:
        By layer name, a list for the argument `vocabulary` or `bin_boundaries`. Layers that share a name are listed by
        their paths. Tokens that are not valid UTF-8 stay bytes.

    Raises:
        CheckpointError: The directory has no such checkpoint, or it was saved by release 0.4.0 or earlier.

    Example:
        >>> import keras, tempfile
        >>> from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState
        >>> drinks = keras.layers.StringLookup(name="drinks")
        >>> drinks.adapt(["tea", "milk", "tea"])
        >>> folder = tempfile.mkdtemp()
        >>> checkpoints = TrainingCheckpointManager(TrainingState(drinks=drinks, allow_missing=["input"]), folder)
        >>> checkpoints.save(1)
        >>> checkpoints.wait()
        >>> read_vocabularies(folder)
        {'drinks': ['tea', 'milk']}
    """
    opened = open_to_read(directory)
    found = Selection(participants.Alone(), opened, [True], step).read(_read, holds=True)
    if found is None:
        raise errors.CheckpointError(
            f"There is no checkpoint with vocabularies in {opened.path}. Releases up to 0.4.0 did not store them: "
            "resume such a run, and save it again.",
            path=opened.path,
        )
    return found


def _read(record: CheckpointRecord) -> dict[str, list[Any]] | None:
    paths = SavedState.read(record.path).paths
    if contents.STORED_VOCABULARIES not in paths:
        return None
    saved = [one for one in saved_vocabularies.listed(record.path, paths) if one.keys]
    counts, found = collections.Counter(one.layer for one in saved), {}
    for one in saved:
        values = one.read()[
            vocabularies.TOKENS if vocabularies.TOKENS in one.keys else vocabularies.BOUNDARIES
        ]
        found[one.layer if counts[one.layer] == 1 else names.text(one.name)] = list(
            map(_decoded, values.tolist())
        )
    return found


def _decoded(token: Any) -> Any:
    try:
        return token.decode() if isinstance(token, bytes) else token
    except UnicodeDecodeError:
        return token
