"""Compares a few elements of each variable across workers in every step of a custom loop, which has no epochs.

The samples are summed together with the gradients, and each worker compares its own with the mean.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.inputs import fingerprints

_NUM_ELEMENTS = 16
# The bounds of `values` for variables of 32 bits and of 16.
_ROUNDING, _HALF_ROUNDING = 2.0**-13, 2.0**-6
_PROBLEM = (
    "has different values on the workers, so they would train different models. Load, restore and assign weights in "
    "the same way on every worker. If the difference is intended, pass the variable to `strategy.mark_per_worker`."
)


class WeightSamples:
    """The samples of one replica, from the variables that it is about to update.

    Attributes:
        term: Its term of the sum, with a row for each variable and a row of ones.
    """

    def __init__(self, call: Application, dtype: tf.DType):
        rows, self._names, self._bounds = [], [], []
        local = compat.local_replica(tf.distribute.get_replica_context())
        for variable, gradient in zip(call.variables, call.gradients, strict=True):
            stored: Any = compat.stored(variable) if isinstance(variable, keras.Variable) else variable
            is_whole = isinstance(stored, compat.MirroredVariable) and not fingerprints.is_excluded(stored)
            if is_whole and stored.dtype.is_floating and stored.shape.num_elements():
                rows.append(
                    tf.cast(_sample(stored.values[local], isinstance(gradient, tf.IndexedSlices)), dtype)
                )
                self._names.append(f"`{stored.name.partition(':')[0]}`")
                self._bounds.append([_ROUNDING if stored.dtype.size > 2 else _HALF_ROUNDING])
        self.term = tf.stack([*rows, tf.ones([_NUM_ELEMENTS], dtype)])

    def check(self, total: tf.Tensor) -> list[tf.Operation]:
        """Returns the assertions that this replica has the mean of all; eagerly, runs them."""
        if not self._names:
            return []
        with tf.device("/device:CPU:0"):  # Assertions read their conditions there.
            own, mean = self.term[:-1], total[:-1] / total[-1]
            bound = tf.reduce_max(tf.abs(mean), 1, keepdims=True) * tf.constant(self._bounds, mean.dtype)
            # Without any examples in the batch, the mean is NaN, and no difference exceeds it.
            differs = tf.reduce_any(tf.abs(own - mean) > bound, 1)
            name = tf.gather(self._names, tf.argmax(differs))
            assertion = tf.raw_ops.Assert(condition=~tf.reduce_any(differs), data=[name, _PROBLEM])
        return [] if tf.executing_eagerly() else [assertion]


def _sample(variable: tf.Variable, is_table: bool) -> tf.Tensor:
    # Reading a table that has sparse updates would copy it.
    values = variable.sparse_read(_spread(variable.shape[0])) if is_table else variable.value()
    return tf.gather(tf.reshape(values, [-1]), _spread(values.shape.num_elements()))


def _spread(size: int) -> Sequence[int]:
    return np.linspace(0, size - 1, _NUM_ELEMENTS).astype(np.int64).tolist()
