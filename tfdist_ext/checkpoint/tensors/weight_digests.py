"""Fingerprints the weights of a model where they are stored, without copying them or involving other workers."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.checkpoint.tensors import row_changes, shards
from tfdist_ext.checkpoint.tensors.entries import SLICE_BYTES
from tfdist_ext.checkpoint.tensors.server_tensors import server_of
from tfdist_ext.data import fingerprints
from tfdist_ext.sharding.disk_table import on_disk

# By the `id` of each weight, in the model's order: the shapes of this task's parts, a colon, and their fingerprint.
Digests = dict[int, str]


def of_model(model: keras.Model | None) -> Digests:
    """Returns the digests of the weights that exist and are in memory."""
    return of_variables([] if model is None else model.weights)


def of_variables(variables: Sequence[keras.Variable]) -> Digests:
    """Like `of_model`, for any Keras variables."""
    scanner, found = row_changes.Scanner(), {}
    for weight in variables:
        stored = compat.stored_variable(weight)
        if stored is None or on_disk(weight) is not None:
            continue
        first = stored.values[0] if isinstance(stored, compat.DistributedVariable) else stored
        is_sharded = isinstance(stored, compat.ShardedVariable)
        parts = [shard.copies[0] for shard in shards.addressable(weight)] if is_sharded else [first]
        digest = fingerprints.of_bytes("".join(_of_part(part, scanner) for part in parts).encode())
        found[id(weight)] = f"{' '.join(str(part.shape) for part in parts)}:{digest}"
    return found


def changed(now: Mapping[int, str], before: Mapping[int, str]) -> set[int]:
    """Returns the weights that both have, with different values."""
    return {key for key, digest in now.items() if before.get(key, digest) != digest}


def comparable(now: Digests, saved: Sequence[str]) -> Digests:
    """Returns those digests of another process that describe the same parts of the same weights."""
    pairs = zip(now.items(), saved, strict=True) if len(now) == len(saved) else ()
    return {key: old for (key, new), old in pairs if old.partition(":")[0] == new.partition(":")[0]}


def _of_part(part: tf.Variable, scanner: row_changes.Scanner) -> str:
    if server_of(part.device) and (part.shape.num_elements() or 0) * part.dtype.size > SLICE_BYTES:
        return fingerprints.of_tensor(scanner.digest(part))
    with contextlib.nullcontext() if server_of(part.device) else tf.device(part.device):
        return fingerprints.of_tensor(compat.read_without_copy(part))
