"""Was a run stopped by a failure, and which of its checkpoints may the next start go on from?

A `fit` that a callback stops because the loss is not finite has not ended: what it has made is no result. Nothing is
saved of it, and what was saved since its weights went wrong is set aside under a name that no reader takes for a
checkpoint.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.format.increments import CHANGED, stored_slices
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext._src.checkpoint.tensors import shards
from tfdist_ext._src.checkpoint.tensors.server_tensors import server_of
from tfdist_ext._src.checkpoint.tensors.snapshot import Snapshot
from tfdist_ext._src.checkpoint.workers.participants import of_strategy
from tfdist_ext._src.checkpoint.workers.save_part import SHARED

# Other metrics may be what they like.
_LOSSES = ("loss", "val_loss")


def why_failed(model, logs: Mapping[str, Any] | None) -> str | None:
    """Returns what is not finite when training was stopped; None if nothing is.

    Args:
        model: Keras model.
        logs: Of the epoch.
    """
    for name in _LOSSES:
        value = (logs or {}).get(name)
        if value is not None and not np.all(np.isfinite(value)):
            return f"{name} is {float(value)}"
    return weights_not_finite(model)


def weights_not_finite(model) -> str | None:
    """Returns a message that names a non-finite trained variable, or None. Runs on every worker."""
    reason, spans_workers = None, False
    for variable in model.trainable_variables:
        own = shards.addressable(variable)
        spans_workers |= shards.spans_workers(own)
        if reason is None and not (all(map(_is_finite_shard, own)) if own else _is_finite(variable.numpy())):
            reason = f"{variable.path} is not finite"
    if spans_workers:
        reasons = of_strategy(compat.strategy_of(model)).gather(reason, "finite shards")
        return next(filter(None, reasons), None)
    return reason


def _is_finite_shard(shard: shards.Shard) -> bool:
    if not shard.variable.dtype.is_floating:
        return True
    with tf.device(shard.server or "/device:CPU:0"):
        return all(tf.reduce_all(tf.math.is_finite(part.read())) for part in shard.entry("").slices())


def has_diverged(variables: Snapshot | None, keys: Collection[str]) -> bool:
    """Returns whether a snapshot has a value that is not finite among some variables, or among their changed rows."""
    wanted = set(keys)
    for entry in variables.entries if variables else ():
        if entry.tensor.dtype.is_floating and entry.key.partition(CHANGED)[0] in wanted:
            with tf.device(server_of(entry.tensor.device) or "/device:CPU:0"):
                if not all(tf.reduce_all(tf.math.is_finite(part.read())) for part in entry.slices()):
                    return True
    return False


def warn_of_divergence(saved: CheckpointRecord, finite: CheckpointRecord | None) -> None:
    """Reports a checkpoint that `has_diverged`."""
    advice = (
        "No checkpoint has finite ones."
        if finite is None
        else f"{finite.path} is kept. To continue from it, fix the cause and delete the later checkpoints."
    )
    logging.warning("Training has diverged: step %d has NaN or infinite weights. %s", saved.step, advice)


def set_aside(state, participants, directory: Directory) -> tuple[list[int], int | None]:
    """Sets the newest checkpoints aside, down to the first whose trained variables are finite.

    Runs on: every worker, when nothing is being written.

    Args:
        state: `TrainingState`.
        participants: Who saves together.
        directory: `Directory` that gets the note.

    Returns:
        Steps that were set aside, and the step that the next start goes on from, or None.
    """
    moved, left = [], None
    if participants.index == 0:
        keys = state.variables().keys_of(state.model.trainable_variables)
        for record in directory.newest_first():
            # What lies in a store is fetched by this.
            if directory.check(record) is not None:
                continue
            if _holds_finite(os.path.join(record.path, SHARED), keys):
                left = record.step
                break
            directory.set_aside(record)
            moved.append(record.step)
    moved, left = participants.gather([moved, left], "checkpoints set aside", stream="commit")[0]
    return moved, left


def warn(step: int, reason: str, moved: list[int], left: int | None, directory: str) -> None:
    """Says what a failure has left."""
    goes_on = "from the beginning" if left is None else f"from step {left}, the newest finite checkpoint"
    aside = (
        f" Checkpoints with NaN or infinite weights were set aside: step {', '.join(map(str, moved))}."
        if moved
        else ""
    )
    logging.warning(
        "Training failed at step %d: %s. The run is incomplete, and the failed state was not saved in %s.%s "
        "Fix the cause and restart; training resumes %s.",
        step,
        reason,
        directory,
        aside,
        goes_on,
    )


def _holds_finite(prefix: str, keys: list[str]) -> bool:
    slices = stored_slices(prefix)
    return all(_is_finite(stored.read().numpy()) for key in keys for stored in slices.get(key, ()))


def _is_finite(array: Any) -> bool:
    array = np.asarray(array)
    # NumPy knows of the small floats of machine learning only by way of another type.
    return array.dtype.kind in "biuSO" or bool(
        np.all(np.isfinite(array.astype(np.result_type(array, np.float32))))
    )
