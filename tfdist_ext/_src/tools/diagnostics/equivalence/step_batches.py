"""Holds the first batches of a dataset in memory, so that both runs and all workers see the same examples."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.checkpoint.workers.participants import Participants


def chief_batches(dataset: tf.data.Dataset, number: int, workers: Participants) -> list[Any]:
    """Returns, on every worker, up to `number` batches of the chief's dataset."""
    own = list(dataset.take(number))  # On all workers, because it advances the order of a seeded shuffle.
    encoded = [
        [None if leaf is None else tf.io.serialize_tensor(leaf).numpy() for leaf in _leaves(batch)]
        for batch in (own if workers.index == 0 else ())
    ]
    template = tf.nest.map_structure(
        lambda spec: None if spec.value_type is type(None) else spec, dataset.element_spec
    )
    batches = []
    for batch in workers.gather(encoded, "equivalence/batches")[0]:
        pairs = zip(batch, _leaves(template), strict=True)
        leaves = [None if spec is None else tf.io.parse_tensor(text, spec.dtype) for text, spec in pairs]
        batches.append(tf.nest.pack_sequence_as(template, leaves, expand_composites=True))
    return batches


def as_dataset(batches: Sequence[Any], like: tf.data.Dataset) -> tf.data.Dataset:
    """Returns a dataset of the batches whose static shapes are as general as those of `like`."""

    def relax(leaf: Any, spec: tf.TypeSpec) -> Any:
        if not isinstance(spec, tf.TensorSpec):
            return leaf
        return tf.raw_ops.PlaceholderWithDefault(
            input=leaf, shape=spec.shape.most_specific_compatible_shape(leaf.shape)
        )

    @tf.autograph.experimental.do_not_convert
    def relax_all(batch: Any) -> Any:
        return tf.nest.map_structure(relax, batch, like.element_spec)

    singles = [tf.data.Dataset.from_tensors((batch,)) for batch in batches]
    return functools.reduce(tf.data.Dataset.concatenate, singles).map(relax_all)


def concatenated(batches: Sequence[Any]) -> Any:
    """Returns the batches of a round as one batch.

    Raises:
        ValueError: Their examples have different shapes.
    """

    def join(*parts: Any) -> Any:
        if parts[0] is None or len(parts) == 1:
            return parts[0]
        return (
            tf.sparse.concat(0, list(parts)) if isinstance(parts[0], tf.SparseTensor) else tf.concat(parts, 0)
        )

    try:
        return tf.nest.map_structure(join, *batches)
    except tf.errors.InvalidArgumentError as error:
        raise ValueError(
            "The batches of a `Synchronous` round have different shapes, so they cannot form one single-device batch. "
            "Pad them to a fixed length for `check_equivalence`."
        ) from error


def _leaves(structure: Any) -> list[Any]:
    return tf.nest.flatten(structure, expand_composites=True)
