"""Reads and fingerprints the layers that map features to IDs. Their vocabularies and boundaries are not variables."""

from __future__ import annotations

import json
import weakref
import zlib
from collections.abc import Sequence

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.tensors import contents, names
from tfdist_ext._src.checkpoint.tensors.naming import NamedLayer
from tfdist_ext._src.checkpoint.tensors.server_tensors import HERE
from tfdist_ext._src.step.inputs import fingerprints

ADAPTABLE = (compat.IndexLookup, keras.layers.Discretization)
LAYERS = (*ADAPTABLE, keras.layers.Hashing, keras.layers.HashedCrossing)
TOKENS, IDF_WEIGHTS, BOUNDARIES = "tokens", "idf_weights", "boundaries"
_by_table: weakref.WeakKeyDictionary[object, list[int]] = weakref.WeakKeyDictionary()
_tokens_by_table: weakref.WeakKeyDictionary[object, tf.Tensor] = weakref.WeakKeyDictionary()


def fingerprint(layer: keras.Layer) -> list[int]:
    """Returns the number of IDs of one of `LAYERS`, and a digest of what they stand for."""
    if isinstance(layer, keras.layers.Discretization):
        boundaries = _boundaries(layer)
        return [len(boundaries) + 1, zlib.crc32(boundaries.tobytes())]
    if not isinstance(layer, compat.IndexLookup):
        settings = [layer.salt, layer.mask_value] if isinstance(layer, keras.layers.Hashing) else []
        return [layer.num_bins, zlib.crc32(repr([layer.num_bins, *settings]).encode())]
    if layer.lookup_table not in _by_table:  # A new vocabulary replaces the table.
        size = int(layer.vocabulary_size())
        _by_table[layer.lookup_table] = [size, _digest(layer, size)]
    return _by_table[layer.lookup_table]


def keeps_ids(layer: keras.Layer, saved: list[int]) -> bool:
    """Returns whether all IDs of a saved fingerprint have kept their meaning. Appending tokens keeps it."""
    own = fingerprint(layer)
    if isinstance(layer, compat.IndexLookup) and own[0] > saved[0]:
        return _digest(layer, saved[0]) == saved[1]
    return own == saved


def is_unadapted(layer: keras.Layer) -> bool:
    """Returns whether a layer still needs a vocabulary or boundaries."""
    if isinstance(layer, keras.layers.Discretization):
        return layer.bin_boundaries is None
    return isinstance(layer, compat.IndexLookup) and not fingerprint(layer)[1]


def keys_of(layer: keras.Layer) -> dict[str, str]:
    """Returns the key under which each part of a layer's state is stored. It follows from the contents."""
    if not isinstance(layer, ADAPTABLE) or is_unadapted(layer):
        return {}
    part = TOKENS if isinstance(layer, compat.IndexLookup) else BOUNDARIES
    keys = {part: "{}/{}-{:x}".format(part, *fingerprint(layer))}
    if layer.output_mode == "tf_idf":
        keys[IDF_WEIGHTS] = f"{IDF_WEIGHTS}/{fingerprints.of_tensor(layer.idf_weights_const)}"
    return keys


def tensors_of(layers: Sequence[NamedLayer]) -> dict[str, tf.Tensor]:
    """Returns the state of layers by key. Equal vocabularies share one."""
    readers = {TOKENS: _tokens, BOUNDARIES: _boundaries, IDF_WEIGHTS: lambda layer: layer.idf_weights_const}
    found = {key: readers[part](one.layer) for one in layers for part, key in keys_of(one.layer).items()}
    with tf.device(HERE):
        return {key: tf.identity(value) for key, value in found.items()}


def source_of(layer: keras.Layer, layers: Sequence[NamedLayer]) -> keras.Layer:
    """Returns the `TextVectorization` among `layers` that holds a lookup layer, or else the layer itself."""
    texts = (one.layer for one in layers if isinstance(one.layer, keras.layers.TextVectorization))
    return next((text for text in texts if layer in compat.layer_parts(text).layers), layer)


def input_names(layer: keras.Layer) -> list[str]:
    """Returns the names that the program gave to the inputs from which a layer's argument is computed."""
    found = (names.component(name, ["input_layer"]) for name in compat.input_names(layer))
    return sorted(names.explicit(tuple(found)))


def describe(layers: Sequence[NamedLayer]) -> dict[str, str]:
    """Returns the entries of a checkpoint's "paths" for those of its layers that map features to IDs."""
    own = [one for one in layers if isinstance(one.layer, LAYERS)]
    texts = [one for one in layers if isinstance(one.layer, keras.layers.TextVectorization)]
    sources = [source_of(one.layer, texts) for one in own]
    stored = [
        {"layer": source.name, "inputs": input_names(source), "keys": keys_of(one.layer)}
        for one, source in zip(own, sources, strict=True)
    ]
    return {
        contents.VOCABULARIES: json.dumps([(one.name, fingerprint(one.layer)) for one in own]),
        contents.STORED_VOCABULARIES: json.dumps(stored),
    }


def _boundaries(layer: keras.Layer) -> np.ndarray:
    return np.array([] if layer.bin_boundaries is None else list(layer.bin_boundaries), np.float64)


def _tokens(layer: keras.Layer) -> tf.Tensor:
    if layer.lookup_table not in _tokens_by_table:
        tokens, ids = layer.lookup_table.export()[:: -1 if layer.invert else 1]
        with tf.device(HERE):
            _tokens_by_table[layer.lookup_table] = tf.gather(tokens, np.argsort(ids))
    return _tokens_by_table[layer.lookup_table]


def _digest(layer: keras.Layer, num_ids: int) -> int:
    if not int(layer.lookup_table.size()):
        return 0
    tokens, ids = layer.lookup_table.export()[:: -1 if layer.invert else 1]
    hashes = tf.fingerprint(tokens).numpy().view("<u8")[:, 0]
    ids = ids.numpy().astype(np.uint64)
    # A sum modulo 2**64 does not depend on the order in which the table exports its entries.
    return int((hashes * (2 * ids + 1))[ids < num_ids].sum())
