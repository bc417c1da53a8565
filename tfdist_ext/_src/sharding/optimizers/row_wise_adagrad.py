"""Adagrad with one accumulator for each row of an embedding table."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.sparse_gradients import values_of, with_values


@keras.saving.register_keras_serializable(package="tfdist_ext")
class RowWiseAdagrad(compat.ExtensibleAdagrad, sparse_gradients.RowWise):
    """Adagrad with one accumulator for each row of an embedding table, as in TorchRec and FBGEMM.

    A table is a matrix named "embeddings", such as the weight of `keras.layers.Embedding` and its subclasses. Its
    accumulator has shape `[rows, 1]` and is sharded like the table. For the gradient `g` of each row of the batch:

        accumulator += mean(g ** 2)
        row -= learning_rate * g / sqrt(accumulator + epsilon)

    The gradients of repeated IDs are summed first, with or without a strategy. All other variables have one
    accumulator for each element, as in `keras.optimizers.Adagrad`, whose arguments this class takes.

    Example:
        >>> layer = keras.layers.Embedding(1000, 16)
        >>> layer.build()
        >>> optimizer = RowWiseAdagrad(learning_rate=0.1)
        >>> optimizer.build(layer.trainable_variables)
        >>> tuple(optimizer.variables[-1].shape)
        (1000, 1)
    """

    def add_variable_from_reference(
        self, reference_variable: keras.Variable, name: str | None = None, initializer: Any = "zeros"
    ) -> keras.Variable:
        """See `keras.Optimizer`."""
        if name != "accumulator" or not sparse_gradients.is_row_wise(self, reference_variable):
            return super().add_variable_from_reference(reference_variable, name, initializer)
        # The slot gets the name, the devices and the shards of one that has the table's shape.
        with compat.having_shape(reference_variable, (reference_variable.shape[0], 1)):
            return super().add_variable_from_reference(reference_variable, name, initializer)

    def clip_with(self, clip: Callable[[list[Any]], list[Any]], gradients: list[Any]) -> list[Any]:
        """Sums the gradients of repeated IDs, and clips them without making them dense, except on TPUs."""
        if isinstance(tf.distribute.get_strategy(), tf.distribute.TPUStrategy):
            # The number of distinct IDs is not a static shape, and the TPU's all-reduce needs dense gradients anyway.
            gradients = [tf.convert_to_tensor(gradient) for gradient in gradients]
        return sparse_gradients.clipped(self, clip, gradients)

    def update_step(
        self, gradient: tf.Tensor | tf.IndexedSlices, variable: keras.Variable, learning_rate: tf.Tensor
    ) -> None:
        """See `keras.Optimizer`."""
        # TensorFlow's own strategies concatenate the rows of their replicas after clipping.
        gradient, accumulator = sparse_gradients.summed(gradient), self.accumulator_of(variable)
        values = tf.cast(values_of(gradient), variable.dtype)
        squares = tf.square(values)
        if accumulator.shape[1:] != variable.shape[1:]:
            squares = tf.reduce_mean(squares, 1, keepdims=True)
        self.assign_add(accumulator, with_values(gradient, squares))
        totals = accumulator.value
        if isinstance(gradient, tf.IndexedSlices):
            totals = tf.gather(totals, gradient.indices)
        step = tf.cast(learning_rate, values.dtype) * values / tf.sqrt(totals + self.epsilon)
        self.assign_sub(variable, with_values(gradient, step))
        if isinstance(gradient, tf.IndexedSlices) and not (
            tf.distribute.has_strategy() or compat.is_compiling()
        ):
            # After a sparse access TensorFlow copies a variable on every read, including that of Keras' next lookup.
            tf.raw_ops.DisableCopyOnRead(resource=variable.handle)
