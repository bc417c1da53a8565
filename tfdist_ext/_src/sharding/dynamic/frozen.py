"""The read-only form of a dynamic table in an export: sorted keys and their rows, which need no hash table."""

from __future__ import annotations

from typing import NamedTuple

import tensorflow as tf


class FrozenTable(NamedTuple):
    """The ascending keys of a table, and the row of each."""

    keys: tf.Tensor
    rows: tf.Tensor

    def find(self, keys: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        """Returns a row for each of a vector of keys, and whether that is the key's."""
        if not self.keys.shape[0]:
            return tf.zeros([tf.size(keys), self.rows.shape[1]], self.rows.dtype), tf.zeros_like(
                keys, tf.bool
            )
        positions = tf.minimum(tf.searchsorted(self.keys, keys), self.keys.shape[0] - 1)
        return tf.gather(self.rows, positions), tf.equal(tf.gather(self.keys, positions), keys)
