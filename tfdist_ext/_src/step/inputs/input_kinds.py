"""Classifies the input of `fit`, `evaluate` and `predict`."""

from __future__ import annotations

import inspect

import keras
import tensorflow as tf


def input_kind(x: object) -> str:
    """Returns "arrays", "dataset", "py_dataset", "generator" or "other" for the argument `x`."""
    if isinstance(x, (tf.data.Dataset, tf.distribute.DistributedDataset)):
        return "dataset"
    if isinstance(x, keras.utils.PyDataset):
        return "py_dataset"
    if inspect.isgenerator(x):
        return "generator"
    return "arrays" if all(hasattr(leaf, "shape") for leaf in keras.tree.flatten(x)) else "other"
