"""Checks that a distributed epoch reads each example once."""

from __future__ import annotations

import collections
import contextlib
import functools
import hashlib
import itertools
import operator
from collections.abc import Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.parameter_server.engine.ordered_reader import OrderedReader
from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy

_NUM_REREADS = 3


def check_input(
    dataset: tf.data.Dataset, strategy: tf.distribute.Strategy, workers: Participants, max_batches: int
) -> tuple[bool | None, str]:
    """Returns whether each example is read once, or None if that is undetermined, and an explanation."""
    own = _plain_pass(dataset, max_batches)
    of_workers = workers.gather(own, "equivalence/examples")
    if None in of_workers:
        return None, (
            f"not checked, because the dataset has more than {max_batches} batches. Remove `repeat()`, use a subset "
            "of the data, or increase `max_input_batches`."
        )
    read = list(_distributed_pass(dataset, strategy))
    actual = collections.Counter(itertools.chain(*workers.gather(read, "equivalence/read")))
    expected: collections.Counter[int] = functools.reduce(operator.or_, map(collections.Counter, of_workers))
    if actual == expected:
        return True, f"each of the {expected.total()} examples was read once."
    advice = "Give all workers the same unsharded dataset, and do not set `auto_shard_policy` to OFF."
    is_stable = all(_plain_pass(dataset, max_batches) == own for _ in range(_NUM_REREADS))
    if all(workers.gather(is_stable, "equivalence/stable")):
        return False, (
            f"{(expected - actual).total()} of {expected.total()} examples were skipped, and there were "
            f"{(actual - expected).total()} extra reads. {advice}"
        )
    counts = f"{actual.total()} examples were read, and {len(of_workers[0])} on one device."
    if actual.total() != len(of_workers[0]) and dataset.cardinality() >= 0:
        return False, f"{counts} {advice}"
    return None, (
        f"{counts} They cannot be matched because they change in each epoch. Disable random augmentation and "
        "`drop_remainder` to check them."
    )


def _plain_pass(dataset: tf.data.Dataset, max_batches: int) -> list[int] | None:
    """Returns the sorted fingerprints of all examples, or None if the dataset is too long."""
    length = int(dataset.cardinality())
    if length == tf.data.INFINITE_CARDINALITY or length > max_batches:
        return None
    batches = [_fingerprints(batch) for batch in dataset.take(max_batches + 1)]
    return None if len(batches) > max_batches else sorted(itertools.chain(*batches))


def _distributed_pass(dataset: tf.data.Dataset, strategy: tf.distribute.Strategy) -> Iterator[int]:
    iterator = iter(strategy.experimental_distribute_dataset(dataset))
    if not isinstance(strategy, ParameterServerStrategy) or strategy.runs_alone:
        for batch in iterator:
            for part in strategy.experimental_local_results(batch):
                yield from _fingerprints(part)
        return

    def read(_: object, source: Any) -> list[int]:
        return _fingerprints(compat.next_element(source) if isinstance(source, tf.data.Iterator) else source)

    reader = OrderedReader(
        strategy.worker_threads, iterator, read, strategy.worker_timeout_seconds, strategy.patience_seconds
    )
    with contextlib.closing(reader):
        while reader.has_next():
            yield from reader.next_result()


def _fingerprints(batch: Any) -> list[int]:
    columns = [_encoded_examples(leaf) for leaf in tf.nest.flatten(batch) if leaf is not None]
    # Components of different lengths are not aligned, so each has its own examples.
    is_aligned = len(set(map(len, columns))) == 1
    examples = map(b"|".join, zip(*columns, strict=True)) if is_aligned else itertools.chain(*columns)
    return [int.from_bytes(hashlib.blake2b(example, digest_size=7).digest()) for example in examples]


def _encoded_examples(leaf: tf.Tensor | tf.RaggedTensor | tf.SparseTensor) -> list[bytes]:
    if isinstance(leaf, tf.RaggedTensor):
        return [repr(example).encode() for example in leaf.to_list()]
    if isinstance(leaf, tf.SparseTensor):
        entries: list[list[object]] = [[] for _ in range(leaf.dense_shape.numpy()[0])]
        for (example, *index), value in zip(
            leaf.indices.numpy().tolist(), leaf.values.numpy().tolist(), strict=True
        ):
            entries[example].append((index, value))
        return [repr(example).encode() for example in entries]
    array = np.atleast_1d(leaf.numpy())
    examples = (array[index : index + 1] for index in range(len(array)))
    # Trailing zeros are dropped because padding depends on the other examples of the batch.
    return [
        (b"\0".join(one.flat) if leaf.dtype == tf.string else one.tobytes()).rstrip(b"\0") for one in examples
    ]
