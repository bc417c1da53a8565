"""Makes the workers of a script predict on the leader's arrays.

A script may take them from a parallel `map` with random operations, which no seed makes reproducible.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.process_group import ProcessGroup


def use_in_predictions(strategy: tf.distribute.Strategy, group: ProcessGroup) -> None:
    """Wraps `predict` and `predict_on_batch` for the models of a strategy."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        def predict(self: keras.Model, x: Any, *args: Any, **kwargs: Any) -> Any:
            is_ours = compat.strategy_of(self) is strategy
            return original(self, _of_leader(strategy, group, x) if is_ours else x, *args, **kwargs)

        return predict

    for name in ("predict", "predict_on_batch"):
        compat.replace(compat.TensorFlowTrainer, name, wrap, layer=1)


def _of_leader(strategy: tf.distribute.Strategy, group: ProcessGroup, x: Any) -> Any:
    """Returns the leader's values if only values differ. Any other difference is left to the check of the input."""
    leaves = tf.nest.flatten(x)
    if not leaves or not all(map(_is_float_array, leaves)):
        return x
    arrays = [np.ascontiguousarray(leaf) for leaf in leaves]
    layout = zlib.crc32(repr([(array.shape, array.dtype.name) for array in arrays]).encode())
    content = zlib.crc32(
        repr([zlib.crc32(array.reshape(-1).view(np.uint8).data) for array in arrays]).encode()
    )
    layouts, contents = np.stack(group.all_gather(np.array([layout, content]), name="script/arrays")).T
    if (layouts != layout).any() or (contents == content).all() or strategy.extended.may_have_sharded_input():
        return x
    leaders = [group.broadcast(array, name="script/array") for array in arrays]
    return tf.nest.pack_sequence_as(x, leaders) if group.rank else x


def _is_float_array(leaf: object) -> bool:
    if isinstance(leaf, tf.Tensor):
        return not tf.is_symbolic_tensor(leaf) and leaf.dtype in (tf.float16, tf.float32, tf.float64)
    return type(leaf) is np.ndarray and leaf.dtype.kind == "f"
