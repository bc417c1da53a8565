"""Lets the summed gradients of float16 layers overflow when they would on one device, for dynamic loss scaling."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat

# Comparing Keras variables compares their values, so they cannot be members of a set.
_cast: weakref.WeakValueDictionary[int, keras.Variable] = weakref.WeakValueDictionary()


def mark(model: keras.Model) -> None:
    """Records which variables of a model their layers cast to float16, and so receive a float16 gradient."""
    for layer in compat.layers_of(model):
        for variable in compat.autocast_variables(layer):
            if layer.compute_dtype == "float16":
                _cast[id(variable)] = variable
            else:
                _cast.pop(id(variable), None)


def rounded(optimizer: keras.Optimizer, sums: Sequence[Any], variables: Sequence[Any]) -> Sequence[Any]:
    """Rounds the dense sums of marked variables to float16. One device does not sum sparse gradients."""
    if not isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        return sums
    return [
        tf.cast(tf.cast(total, tf.float16), total.dtype)
        if id(variable) in _cast and isinstance(total, tf.Tensor)
        else total
        for total, variable in zip(sums, variables, strict=True)
    ]
