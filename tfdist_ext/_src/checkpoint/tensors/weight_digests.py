"""Fingerprints the weights of a model where they are stored, without copying them or involving other workers."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.tensors import row_changes, shards
from tfdist_ext._src.checkpoint.tensors.entries import SLICE_BYTES
from tfdist_ext._src.checkpoint.tensors.server_tensors import server_of
from tfdist_ext._src.sharding.disk_table import on_disk
from tfdist_ext._src.step.inputs import fingerprints

# By the `id` of each weight, in the model's order: the shapes of this task's parts, a colon, and their fingerprint.
# Checkpoints store them, so another kind of fingerprint needs another text before the colon.
Digests = dict[int, str]


def of_model(model: keras.Model | None) -> Digests:
    """Returns the digests of the weights that exist and are in memory."""
    return of_variables([] if model is None else model.weights)


def of_variables(variables: Sequence[keras.Variable]) -> Digests:
    """Like `of_model`, for any Keras variables."""
    parts_of = {}
    for weight in variables:
        stored = compat.stored_variable(weight)
        if stored is None or on_disk(weight) is not None:
            continue
        first = stored.values[0] if isinstance(stored, compat.DistributedVariable) else stored
        is_sharded = isinstance(stored, compat.ShardedVariable)
        parts = [shard.copies[0] for shard in shards.addressable(weight)] if is_sharded else [first]
        parts_of[id(weight)] = parts
    large = [part for parts in parts_of.values() for part in parts if _is_scanned(part)]
    scanned, found = dict(zip(map(id, large), row_changes.digests(large), strict=True)), {}
    for key, parts in parts_of.items():
        shapes = (f"{part.shape}{' in chunks' if id(part) in scanned else ''}" for part in parts)
        digests = (scanned.get(id(part)) or _of_part(part).encode() for part in parts)
        found[key] = f"{' '.join(shapes)}:{fingerprints.of_bytes(b''.join(digests))}"
    return found


def changed(now: Mapping[int, str], before: Mapping[int, str]) -> set[int]:
    """Returns the weights that both have, with different values."""
    return {key for key, digest in now.items() if before.get(key, digest) != digest}


def comparable(now: Digests, saved: Sequence[str]) -> Digests:
    """Returns those digests of another process that describe the same parts of the same weights."""
    pairs = zip(now.items(), saved, strict=True) if len(now) == len(saved) else ()
    return {key: old for (key, new), old in pairs if old.partition(":")[0] == new.partition(":")[0]}


def _is_scanned(part: tf.Variable) -> bool:
    return bool(server_of(part.device)) and (part.shape.num_elements() or 0) * part.dtype.size > SLICE_BYTES


def _of_part(part: tf.Variable) -> str:
    with contextlib.nullcontext() if server_of(part.device) else tf.device(part.device):
        return fingerprints.of_tensor(compat.read_without_copy(part))
