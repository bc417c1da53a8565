"""Validates and normalizes the values of a click log, whatever its file format."""

import functools
from collections.abc import Callable, Sequence

import tensorflow as tf

from examples.click_ranking.criteo import columns, errors


def is_any_of(strings: tf.Tensor, values: Sequence[str | bytes]) -> tf.Tensor:
    """Returns whether each string is one of `values`."""
    return functools.reduce(tf.logical_or, [strings == v for v in values], tf.zeros_like(strings, tf.bool))


def categories_of(words: tf.Tensor) -> tf.Tensor:
    """Removes the spaces around categories, and makes the missing ones empty."""
    words = tf.strings.strip(words)
    lengths = tf.strings.length(words)
    # Comparing lengths is much cheaper than comparing strings, and hashed categories are longer.
    may_be_missing = tf.reduce_any((lengths > 0) & (lengths <= max(map(len, columns.MISSING))))
    return tf.cond(
        may_be_missing, lambda: tf.where(is_any_of(words, columns.MISSING), "", words), lambda: words
    )


def numbers_of(
    fields: tf.Tensor, location: Callable[[tf.Tensor], tf.Tensor], has_decimal_points: bool | list[bool]
) -> tf.Tensor:
    """Returns the labels and counts of `[batch, 14]` strings or floats; fails at the `location` of an invalid row.

    A string such as 2.331 is ambiguous, and so invalid, unless the file or its column is known to use decimal points.
    """
    numbers = fields
    if fields.dtype == tf.string:
        texts = tf.strings.strip(fields)
        labels = tf.strings.regex_replace(
            tf.strings.regex_replace(texts[:, :1], "(?i)^true$", "1"), "(?i)^false$", "0"
        )
        counts = tf.where(is_any_of(texts[:, 1:], ["", *columns.MISSING]), "0", texts[:, 1:])
        texts = tf.concat([labels, counts], 1)
        is_number = tf.strings.regex_full_match(texts, columns.NUMBER_PATTERN)
        if has_decimal_points is not True:
            is_ambiguous = tf.strings.regex_full_match(texts, columns.THOUSANDS_PATTERN)
            is_number &= ~is_ambiguous | tf.constant(has_decimal_points)
        numbers = tf.strings.to_number(tf.where(is_number, texts, "inf"))
    is_valid = tf.concat([(numbers[:, :1] == 0) | (numbers[:, :1] == 1), ~tf.math.is_inf(numbers[:, 1:])], 1)

    def fail() -> tf.Tensor:
        row = tf.argmin(tf.reduce_all(is_valid, 1))
        column = tf.argmin(is_valid[row])
        value = fields[row, column]
        text = (
            tf.strings.substr(value, 0, 40)
            if value.dtype == tf.string
            else tf.as_string(value, shortest=True)
        )
        is_separated = (column > 0) & tf.strings.regex_full_match(text, columns.SEPARATED_PATTERN)
        cause = tf.where(is_separated, columns.SEPARATED_NUMBER, tf.gather(columns.INVALID_NUMBER, column))
        problem = tf.strings.join([tf.gather(columns.NAMES, column), " is `", text, "`: ", cause])
        with tf.control_dependencies([errors.check(is_valid[row, column], location(row), problem)]):
            return tf.identity(numbers)

    return tf.cond(tf.reduce_all(is_valid), lambda: numbers, fail)
