"""Represents the occurrences of each ID by the sum of their gradients and the sum of their squares.

Keras' adaptive optimizers square each occurrence of an ID, and are otherwise linear in a sparse gradient, so these two
sums determine their update. The values of such a gradient have the shape `[rows, 2, ...]`, which code that expects an
ordinary gradient rejects.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives import local

_OPTIMIZERS = tuple(
    vars(keras.optimizers)[name] for name in ("Adagrad", "Adam", "AdamW", "Ftrl", "Nadam", "RMSprop")
)


def is_enough_for(optimizer: keras.Optimizer) -> bool:
    """Returns whether the two sums determine an optimizer's update."""
    is_stock = type(optimizer) in _OPTIMIZERS and not vars(optimizer).keys() & {"apply", "update_step"}
    return is_stock and not (
        optimizer.clipvalue or optimizer.loss_scale_factor or optimizer.gradient_accumulation_steps
    )


def of(gradient: tf.IndexedSlices) -> tf.IndexedSlices:
    """Returns a gradient of single occurrences in this form."""
    values = tf.stack([gradient.values, tf.square(gradient.values)], 1)
    return local.sum_rows_in_order(tf.IndexedSlices(values, gradient.indices, gradient.dense_shape))


def has_squares(gradient: Any) -> bool:
    """Returns whether a gradient has this form."""
    if not isinstance(gradient, tf.IndexedSlices) or not tf.is_tensor(gradient.dense_shape):
        return False
    rank = gradient.dense_shape.shape.num_elements()
    return rank is not None and gradient.values.shape.rank == rank + 1


def run_rule(rule: Callable[[tf.Tensor], None], values: tf.Tensor) -> None:
    """Calls an update rule with the sums, and gives it the sums of squares when it squares them."""
    totals, squares = tf.unstack(values, 2, axis=1)
    replaced = []

    def square(_: str, original: Callable[..., tf.Tensor], arguments: dict[str, Any]) -> tf.Tensor:
        if arguments["x"] is not totals:
            return original(**arguments)
        replaced.append(totals)
        return squares

    with compat.intercepting_operations(("square",), square):
        rule(totals)
    if not replaced:
        raise NotImplementedError(
            f"The optimizers of Keras {keras.__version__} do not square gradients as expected. Install a supported "
            "version, or pass `match_single_device=False`."
        )


def clipped(
    optimizer: keras.Optimizer, clip: Callable[[list[Any]], list[Any]], gradients: Sequence[Any]
) -> list[Any]:
    """Clips by the norm of the occurrences. As in Keras, `global_clipnorm` then sums them, and `clipnorm` does not."""
    # In float64, because the order of rows depends on whether a worker has the compiled kernels.
    norms = {
        index: tf.cast(tf.sqrt(tf.reduce_sum(tf.cast(gradient.values[:, 1], tf.float64))), gradient.dtype)[
            None
        ]
        for index, gradient in enumerate(gradients)
        if has_squares(gradient)
    }
    results = clip([norms.get(index, gradient) for index, gradient in enumerate(gradients)])
    for index, norm in norms.items():
        gradient, factor = gradients[index], tf.math.divide_no_nan(results[index], norm)
        values = gradient.values[:, 0] * factor
        if optimizer.clipnorm:
            values = tf.stack([values, gradient.values[:, 1] * factor**2], 1)
        results[index] = tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
    return results
