"""How do strings travel between workers, whose collectives know numbers only? As bytes."""

from __future__ import annotations

from collections.abc import Callable

import tensorflow as tf

_EVERY_BYTE = [bytes([number]) for number in range(256)]


def gather(texts: tf.Tensor, gather_numbers: Callable[[tf.Tensor], list]) -> list[tf.Tensor]:
    """Returns the strings of each worker.

    Args:
        texts: String tensor `[rows, ...]` of this worker.
        gather_numbers: Returns a tensor of numbers of each worker, whose rows may differ.
    """
    single = tf.strings.bytes_split(tf.reshape(texts, [-1]))
    numbers = tf.reshape(tf.io.decode_raw(single.flat_values, tf.uint8), [-1])
    lengths = gather_numbers(tf.strings.length(texts))
    return [_joined(*part) for part in zip(gather_numbers(numbers), lengths, strict=True)]


def _joined(numbers, lengths):
    single = tf.gather(tf.constant(_EVERY_BYTE), tf.cast(numbers, tf.int32))
    rows = tf.RaggedTensor.from_row_lengths(single, tf.reshape(lengths, [-1]))
    return tf.reshape(tf.strings.reduce_join(rows, axis=-1), tf.shape(lengths))
