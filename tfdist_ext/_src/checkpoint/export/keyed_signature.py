"""Creates a serving signature whose inputs are named after the keys of the model's dictionaries."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging


def of(
    serve: Callable[..., Any], signature: Sequence[Any]
) -> tf.types.experimental.PolymorphicFunction | None:
    """Returns a function of named dense tensors that calls `serve`, or None if there are no keys or they collide."""
    leaves = keras.tree.flatten_with_path(signature)
    if not any(isinstance(key, str) for path, _ in leaves for key in path):
        return None
    specs = [_named(path[1:] if len(signature) == 1 else path, spec) for path, spec in leaves]
    flat = list(itertools.chain.from_iterable(specs))
    # TensorFlow's names of operations ignore case.
    names = [spec.name.lower() for spec in flat]
    if repeated := sorted({name for name in names if names.count(name) > 1}):
        logging.warning(
            "The export has no signature `serve_by_key`, because several inputs would be named `%s`. Rename their "
            "keys, so that they differ in more than case and punctuation.",
            repeated[0],
        )
        return None

    def serve_by_key(*tensors: tf.Tensor) -> Any:
        rest = iter(tensors)
        values = [
            tf.nest.pack_sequence_as(spec, [next(rest) for _ in parts], expand_composites=True)
            for (_, spec), parts in zip(leaves, specs, strict=True)
        ]
        return serve(*keras.tree.pack_sequence_as(signature, values))

    return tf.function(serve_by_key, input_signature=flat, autograph=False)


def _named(path: Sequence[object], spec: tf.TypeSpec) -> list[tf.TensorSpec]:
    """Returns the dense components of an input."""
    name = re.sub("[^A-Za-z0-9]", "_", "_".join(map(str, path)))
    name = name if name[:1].isalpha() else f"input_{name}"
    parts = tf.nest.flatten(spec, expand_composites=True)
    if isinstance(spec, tf.RaggedTensorSpec):
        suffixes = ["_values", *(f"_row_splits_{axis}" for axis in range(len(parts) - 1))]
    elif isinstance(spec, tf.SparseTensorSpec):
        suffixes = ["_indices", "_values", "_dense_shape"]
    else:
        suffixes = [""] if len(parts) == 1 else [f"_{index}" for index in range(len(parts))]
    return [tf.TensorSpec(one.shape, one.dtype, name + end) for one, end in zip(parts, suffixes, strict=True)]
