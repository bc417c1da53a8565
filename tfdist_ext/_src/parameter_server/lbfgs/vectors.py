"""Where are the vectors of L-BFGS, and who computes with them?

Each vector is as long as all that is trained. Every parameter server keeps the part of each that belongs to the
variables on it, and computes products and sums of these parts; to the chief come numbers only.
"""

from __future__ import annotations

from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.parameter_server.program.layout import FIRST_PS
from tfdist_ext._src.parameter_server.program.pulled import shards_of


class _Part:
    """What of the vectors belongs to the variables of one dtype on one parameter server.

    Args:
        device: The parameter server.
        shards: The `tf.Variable`s.
        num_vectors: How many vectors are kept.
    """

    def __init__(self, device: str, shards: list, num_vectors: int):
        self.device, self.shards = device, shards
        self._sizes = [shard.shape.num_elements() for shard in shards]
        with tf.device(device):
            # Made there: the chief sends no zeros.
            self.vectors = tf.Variable(
                tf.zeros([num_vectors, sum(self._sizes)], shards[0].dtype), trainable=False, name="lbfgs"
            )

    def values(self) -> tf.Tensor:
        """Returns the variables as one vector."""
        return tf.concat([tf.reshape(shard.read_value(), [-1]) for shard in self.shards], axis=0)

    def assign(self, vector: tf.Tensor) -> None:
        """Gives the variables the values of one vector."""
        for shard, part in zip(self.shards, tf.split(vector, self._sizes), strict=True):
            shard.assign(tf.reshape(part, shard.shape))

    def gathered(self, gradients: dict[int, Any]) -> tf.Tensor:
        """Returns gradients as one vector; of a variable that has none it is zero.

        Args:
            gradients: By id of a shard a tensor or `tf.IndexedSlices`.
        """
        return tf.concat([tf.reshape(_dense(gradients.get(id(s)), s), [-1]) for s in self.shards], axis=0)

    def __getitem__(self, number) -> tf.Tensor:
        return self.vectors.sparse_read(number)

    def __setitem__(self, number, vector: tf.Tensor) -> None:
        self.vectors.scatter_update(tf.IndexedSlices(vector[None], tf.reshape(number, [1])))


def _dense(gradient, shard) -> tf.Tensor:
    return tf.zeros(shard.shape, shard.dtype) if gradient is None else tf.convert_to_tensor(gradient)


def _wide(vector: tf.Tensor) -> tf.Tensor:
    return tf.cast(vector, tf.float64)


class ServerVectors:
    """The vectors of L-BFGS beside the variables of a model.

    Runs on: the chief, which has the parameter servers compute. Vectors are numbered as in `Curvature`.

    Args:
        variables: The Keras variables that are trained.
        num_pairs: Pairs of a step and a change of the gradient to keep.
    """

    def __init__(self, variables: list[keras.Variable], num_pairs: int):
        self._num_pairs = num_pairs
        self._gradient = 2 * num_pairs
        # Behind the vectors that are multiplied with each other: where the line began, and where it goes.
        self._origin, self._direction = self._gradient + 1, self._gradient + 2
        groups: dict[tuple, list] = {}
        for variable in variables:
            for shard in shards_of(variable):
                groups.setdefault((shard.device, shard.dtype), []).append(shard)
        self._parts = [_Part(device, shards, 2 * num_pairs + 3) for (device, _), shards in groups.items()]
        factors, step = tf.TensorSpec([self._gradient + 1], tf.float64), tf.TensorSpec([], tf.float64)
        self._turn = tf.function(self._turn_parts, autograph=False).get_concrete_function(factors)
        self._move = tf.function(self._move_parts, autograph=False).get_concrete_function(step)

    def turn(self, factors: np.ndarray) -> float:
        """Begins a line where the variables are, in the direction that is a sum of vectors.

        Args:
            factors: By which number each vector is multiplied.

        Returns:
            The slope of the loss along the line.
        """
        with tf.device(FIRST_PS):
            return float(self._turn(tf.constant(factors, tf.float64)))

    def _turn_parts(self, factors):
        slopes = []
        for part in self._parts:
            with tf.device(part.device):
                direction = tf.zeros_like(part[self._gradient])
                # One after the other: all of them at once would take as much memory as the vectors themselves.
                for number in range(self._gradient + 1):
                    direction += tf.cast(factors[number], direction.dtype) * part[number]
                part[self._direction] = direction
                part[self._origin] = part.values()
                slopes.append(tf.reduce_sum(_wide(direction) * _wide(part[self._gradient])))
        return tf.add_n(slopes)

    def move(self, step: float) -> None:
        """Gives the variables the values at a step along the line."""
        with tf.device(FIRST_PS):
            self._move(tf.constant(step, tf.float64))

    def _move_parts(self, step):
        for part in self._parts:
            with tf.device(part.device):
                there = part[self._origin] + tf.cast(step, part.vectors.dtype) * part[self._direction]
                part.assign(there)

    # --- inside of a traced function, on the parameter servers --------------------------------------------------------
    def slope(self, gradients: dict[int, Any]) -> tf.Tensor:
        """Returns the slope along the line that a gradient means.

        Args:
            gradients: By id of a shard a tensor or `tf.IndexedSlices`.
        """
        slopes = []
        for part in self._parts:
            with tf.device(part.device):
                slopes.append(tf.reduce_sum(_wide(part.gathered(gradients)) * _wide(part[self._direction])))
        return tf.add_n(slopes)

    def take(self, gradients: dict[int, Any], pair) -> tuple[tf.Tensor, tf.Tensor]:
        """Keeps a gradient, and the step and the change that led to it.

        Args:
            gradients: By id of a shard a tensor or `tf.IndexedSlices`.
            pair: Scalar, the number of the pair.

        Returns:
            The products of all vectors with the step, the change and the gradient, `[vectors, 3]`, and the largest
            element of the gradient.
        """
        products, largest = [], []
        for part in self._parts:
            with tf.device(part.device):
                gradient = part.gathered(gradients)
                step, change = part.values() - part[self._origin], gradient - part[self._gradient]
                part[pair], part[self._num_pairs + pair], part[self._gradient] = step, change, gradient
                newest = tf.stack([_wide(one) for one in (step, change, gradient)], axis=1)
                rows = [
                    tf.linalg.matvec(newest, _wide(part[number]), transpose_a=True)
                    for number in range(self._gradient + 1)
                ]
                products.append(tf.stack(rows))
                largest.append(tf.reduce_max(tf.abs(_wide(gradient))))
        return tf.add_n(products), tf.reduce_max(tf.stack(largest))
