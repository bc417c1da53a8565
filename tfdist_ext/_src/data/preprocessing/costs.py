"""Estimates the work and the memory of preprocessing from operation types and shapes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat

_EXPENSIVE = (
    "Decode", "Parse", "ReadFile", "Resize", "PyFunc", "EagerPyFunc", "FFT", "RFFT", "LookupTableFind",
    "RegexReplace", "StaticRegexReplace", "StringNGrams", "StringSplit", "Unicode",
)  # fmt: skip
# The cheapest of those, at about 0.1 ms per example.
_LIGHT = (
    "Parse", "DecodeRaw", "DecodeCSV", "LookupTableFind", "RegexReplace", "StaticRegexReplace", "String", "Unicode",
)  # fmt: skip
_TRIVIAL = frozenset({
    "AddV2", "Cast", "ConcatV2", "Const", "EnsureShape", "ExpandDims", "Identity", "Maximum", "Minimum", "Mul", "NoOp",
    "Pack", "Placeholder", "RealDiv", "Reshape", "Shape", "Squeeze", "StridedSlice", "Sub", "Transpose", "Unpack",
})  # fmt: skip


def are_trivial(operation_types: Iterable[str]) -> bool:
    """Returns whether all operations cost about as much as a copy, and are rounded alike by all processors."""
    return _TRIVIAL.issuperset(operation_types)


def has_expensive(operation_types: Iterable[str]) -> bool:
    """Returns whether any operation decodes, parses, tokenizes or calls Python."""
    return any(kind.startswith(_EXPENSIVE) or "Tokenize" in kind for kind in operation_types)


def has_heavy(operation_types: Iterable[str]) -> bool:
    """Returns whether any operation is more expensive than parsing or splitting a string."""
    return has_expensive(kind for kind in operation_types if not kind.startswith(_LIGHT))


def operation_types(stage: tf.data.Dataset) -> set[str]:
    """Returns the operation types in the functions of one stage."""
    return {kind for one in compat.dataset_functions(stage) for kind in compat.operation_types(one.graph)}


def is_expensive(dataset: tf.data.Dataset) -> bool:
    """Returns whether any stage of a pipeline has an expensive operation."""
    kinds = map(operation_types, compat.dataset_nodes(dataset))
    # Keras' array input calls Python only to obtain the seed of its permutation.
    return any(has_expensive(found) for found in kinds if "StatelessShuffle" not in found)


def static_bytes(tensor: tf.Tensor) -> int | None:
    """Returns the size of a symbolic tensor, or None if it is known only at run time."""
    count = tensor.shape.num_elements()
    return None if count is None or tensor.dtype in (tf.string, tf.variant) else count * tensor.dtype.size


def is_dense(specs: Any) -> bool:
    """Returns whether all components of an element are ordinary tensors."""
    return all(
        isinstance(spec, tf.TensorSpec) and spec.dtype not in (tf.variant, tf.resource)
        for spec in tf.nest.flatten(specs)
    )
