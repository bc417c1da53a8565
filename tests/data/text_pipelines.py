"""Pipelines of variable-length text and dirty data. Line `i` has `i % 7 + 1` tokens, all of which are `i + 1`."""

import numpy as np
import tensorflow as tf

Dataset = tf.data.Dataset
NUM_LINES = 41
LINES = [" ".join([str(index + 1)] * (index % 7 + 1)) for index in range(NUM_LINES)]
IDS = list(range(1, NUM_LINES + 1))


def tokenizer(calls=None):
    """Returns a tokenizer. With `calls`, it runs in Python and appends the ID of each line."""

    def in_python(line):
        tokens = np.array(line.split(), np.int64)
        calls.append(int(tokens[0]))
        return tokens

    if calls is None:
        return lambda line: tf.strings.to_number(tf.strings.split(line), tf.int64)
    return lambda line: tf.ensure_shape(
        tf.numpy_function(in_python, [line], tf.int64, stateful=False), [None]
    )


def lines():
    return Dataset.from_tensor_slices(LINES)


def shuffled():
    return lines().shuffle(NUM_LINES, seed=1)


def bucketed(tokens, **arguments):
    return tokens.bucket_by_sequence_length(lambda one: tf.shape(one)[0], [3, 6], [6, 4, 4], **arguments)


def _interleaved(tokenize):
    def part(index):
        tokens = lines().shard(3, index).map(tokenize).map(lambda one: tf.concat([one, [index]], 0), 2)
        return tokens.prefetch(1)

    return Dataset.range(3).shuffle(3, seed=1).interleave(part, 2, 2, num_parallel_calls=2).ragged_batch(4)


def _filtered_by_label(tokenize):
    labeled = shuffled().map(lambda line: (tokenize(line), tf.strings.length(line) % 3))
    return labeled.filter(lambda _, label: label > 0).map(lambda tokens, _: tokens).padded_batch(4)


# These keep the single-device order. Each takes a tokenizer.
EXACT = {
    "padded": lambda tokenize: shuffled().map(tokenize).padded_batch(4, padding_values=np.int64(-1)),
    "interleaved": _interleaved,
    "filtered_by_label": _filtered_by_label,
    "cached": lambda tokenize: lines().map(tokenize).cache().padded_batch(4).prefetch(1),
    "ragged": lambda tokenize: shuffled().map(tokenize).ragged_batch(4, row_splits_dtype=tf.int32),
    "cached_batches": lambda tokenize: lines().map(tokenize).ragged_batch(4).cache(),
    "padded_then_mapped": lambda tokenize: (
        shuffled().map(tokenize).padded_batch(4, drop_remainder=True).map(lambda batch: batch + 1)
    ),
    "flat_mapped": lambda tokenize: (
        Dataset.range(2).flat_map(lambda index: lines().shard(2, index).map(tokenize)).padded_batch(4, [9])
    ),
}


def _with_errors(tokenize):
    dirty = Dataset.from_tensor_slices([*LINES[:9], "x", *LINES[9:], "y z"])
    return dirty.map(tokenize).ignore_errors().shuffle(8).padded_batch(4)


# These need `shard_examples`. Each yields every line once per pass, except for "filtered".
SHARDED = {
    "bucketed": lambda tokenize: bucketed(lines().shuffle(NUM_LINES).map(tokenize)).prefetch(1),
    "with_errors": _with_errors,
    "cached_and_shuffled": lambda tokenize: shuffled().map(tokenize).cache().shuffle(9).padded_batch(4),
    "filtered": lambda tokenize: (
        shuffled().map(tokenize).filter(lambda one: tf.size(one) > 2).padded_batch(4)
    ),
    "counted": lambda tokenize: (
        lines().map(tokenize).apply(tf.data.experimental.assert_cardinality(NUM_LINES)).padded_batch(4)
    ),
    "nested_filter": lambda tokenize: (
        Dataset.range(5)
        .interleave(lambda index: lines().shard(5, index).map(tokenize).filter(lambda one: one[0] > 0))
        .padded_batch(4)
    ),
}


def kept_ids(name):
    return [one for one in IDS if name != "filtered" or (one - 1) % 7 > 1]


def rows(batch):
    return batch.to_list() if isinstance(batch, tf.RaggedTensor) else batch.numpy().tolist()
