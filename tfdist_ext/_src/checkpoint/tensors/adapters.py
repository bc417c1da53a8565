"""Finds the LoRA adapters of a checkpoint, and adds them to their weights while these are read."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext._src.checkpoint.format.bundle_index import StoredSlice
from tfdist_ext._src.checkpoint.tensors.contents import LORA_SCALES
from tfdist_ext._src.checkpoint.tensors.names import Name


class Adapter(NamedTuple):
    """The keys of two factors. Their product times `scale`, which is None if unknown, is added to a weight."""

    first: str
    second: str
    scale: float | None


def adapters_of(named: Mapping[str, Name], paths: Mapping[str, str]) -> dict[str, Adapter]:
    """Returns the adapter of each weight that has one, by key, given the names and `VariableList.paths()`."""
    key_of, scales = {name: key for key, name in named.items()}, json.loads(paths.get(LORA_SCALES, "{}"))
    found = {}
    for key, name in named.items():
        first, second = (key_of.get((*name[:-1], f"lora_{name[-1]}_{letter}")) for letter in "ab")
        if first is not None and second is not None:
            found[key] = Adapter(first, second, scales.get(first))
    return found


class _MergedSlice(StoredSlice):
    factors: tuple[tf.Tensor, tf.Tensor]
    source: StoredSlice

    def read(self, device: str = "/device:CPU:0") -> tf.Tensor:
        value, (first, second) = self.source.read(device), self.factors
        rows = first[self.start : self.stop]
        with tf.device(device):
            return tf.cast(tf.cast(value, first.dtype) + tf.tensordot(rows, second, 1), value.dtype)


def merged(
    parts: Sequence[StoredSlice], adapter: Adapter, slices: Mapping[str, Sequence[StoredSlice]]
) -> list[StoredSlice]:
    """Returns the slices of a weight with the adapter added, given the slices of all saved tensors."""
    first, second = (tf.concat([part.read() for part in slices[key]], 0) for key in adapter[:2])
    dtype = tf.float64 if tf.float64 in (first.dtype, parts[0].dtype) else tf.float32
    factors = tf.cast(first, dtype), tf.cast(second, dtype) * (1 if adapter.scale is None else adapter.scale)
    found: list[StoredSlice] = []
    for stored in parts:
        part = _MergedSlice(*stored)
        part.factors, part.source = factors, stored
        found.append(part)
    return found
