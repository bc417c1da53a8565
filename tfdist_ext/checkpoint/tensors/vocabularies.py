"""Fingerprints the layers that map features to IDs, to notice when the rows of a table change their meaning.

A checkpoint does not hold vocabularies; the program builds them.
"""

from __future__ import annotations

import weakref
import zlib

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext import compat

LAYERS = (compat.IndexLookup, keras.layers.Hashing, keras.layers.HashedCrossing)
_by_table: weakref.WeakKeyDictionary[object, list[int]] = weakref.WeakKeyDictionary()


def fingerprint(layer: keras.Layer) -> list[int]:
    """Returns the number of IDs of one of `LAYERS`, and a digest of what they stand for."""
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


def _digest(layer: keras.Layer, num_ids: int) -> int:
    if not int(layer.lookup_table.size()):
        return 0
    tokens, ids = layer.lookup_table.export()[:: -1 if layer.invert else 1]
    hashes = tf.fingerprint(tokens).numpy().view("<u8")[:, 0]
    ids = ids.numpy().astype(np.uint64)
    # A sum modulo 2**64 does not depend on the order in which the table exports its entries.
    return int((hashes * (2 * ids + 1))[ids < num_ids].sum())
