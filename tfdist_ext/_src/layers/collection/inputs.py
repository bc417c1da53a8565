"""Validates the structure, shapes and dtypes of the arguments of an `EmbeddingCollection`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.layers.collection.configs import FeatureConfig, TableConfig


def check_inputs(
    layer: str,
    tables: Mapping[str, TableConfig],
    features: Mapping[str, FeatureConfig],
    inputs: Any,
    weights: Any,
) -> int | None:
    """Raises a `ValueError` or `TypeError` for invalid tensors or `KerasTensor`s. Returns their static batch size."""
    if not isinstance(inputs, Mapping):
        columns = sum(one.columns for one in features.values())
        if _kind_of(inputs) != "dense" or not tf.TensorShape([None, columns]).is_compatible_with(
            inputs.shape
        ):
            raise ValueError(
                f"Layer `{layer}` takes a dictionary of features, or a dense matrix with their {columns} columns; "
                f"received {_described(inputs)}."
            )
        inputs, weights = dict.fromkeys(features, inputs), dict.fromkeys(features, weights)
    weights = {} if weights is None else weights
    if missing := [name for name in features if name not in inputs]:
        raise ValueError(f"The input of layer `{layer}` lacks the features {missing}; it has {list(inputs)}.")
    if not isinstance(weights, Mapping) or not set(weights) <= set(features):
        given = list(weights) if isinstance(weights, Mapping) else _described(weights)
        raise ValueError(
            f"`weights` must be a dictionary for some of the features {list(features)}; received {given}."
        )
    for name, feature in features.items():
        _check_feature(
            f"Feature `{name}` of layer `{layer}`", tables[feature.table], inputs[name], weights.get(name)
        )
    if (
        len(sizes := {inputs[name].shape[0]: name for name in features if inputs[name].shape[0] is not None})
        > 1
    ):
        raise ValueError(f"The features of layer `{layer}` have different numbers of examples: {sizes}.")
    return next(iter(sizes), None)


def _check_feature(subject: str, table: TableConfig, ids: Any, weights: Any) -> None:
    kind = _kind_of(ids)
    if kind is None or tf.TensorShape(ids.shape).rank not in ((1, 2) if kind == "dense" else (2,)):
        raise ValueError(
            f"{subject} must have shape `[batch]` or `[batch, ids]`; received {_described(ids)}."
        )
    if not ((dtype := tf.as_dtype(ids.dtype)).is_integer or (table.raw_ids and dtype == tf.string)):
        raise TypeError(
            f"{subject} takes integer IDs, or strings if its table has `raw_ids=True`; received {dtype.name}. "
            'Declare the input as `keras.Input(..., dtype="int64")`.'
        )
    if weights is not None and (
        _kind_of(weights) != kind or not tf.TensorShape(ids.shape).is_compatible_with(weights.shape)
    ):
        raise ValueError(f"{subject} is {_described(ids)}, but its `weights` are {_described(weights)}.")


def _kind_of(value: Any) -> str | None:
    if isinstance(value, keras.KerasTensor):
        return "ragged" if value.ragged else "sparse" if value.sparse else "dense"
    kinds = {"dense": tf.Tensor, "ragged": tf.RaggedTensor, "sparse": tf.SparseTensor}
    return next((name for name, kind in kinds.items() if isinstance(value, kind)), None)


def _described(value: Any) -> str:
    return (
        f"a {kind} tensor of shape {value.shape}"
        if (kind := _kind_of(value))
        else f"a {type(value).__name__}"
    )
