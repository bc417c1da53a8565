"""Lets NumPy functions in a graph read and write the buffers of variables on the CPU."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tfdist_ext._src.collectives.host_ops import is_same_buffer


class Matrix(NamedTuple):
    """A variable of rank 2."""

    handle: tf.Tensor
    dtype: tf.DType
    width: int

    def read(self) -> tf.Tensor:
        """Returns a tensor that shares its buffer. Ordinary reads copy a variable after a sparse access."""
        tf.raw_ops.DisableCopyOnRead(resource=self.handle)
        return tf.raw_ops.ReadVariableOp(resource=self.handle, dtype=self.dtype)


def in_place(
    function: Callable[..., Sequence[np.ndarray] | None],
    inputs: Sequence[tf.Tensor],
    variables: Sequence[Matrix],
    dtypes: Sequence[tf.DType] = (),
) -> list[tf.Tensor]:
    """Calls a function with some inputs, followed by the writable values of variables. Its results have `dtypes`."""
    count, reads = len(inputs), []

    def run(*arrays: np.ndarray) -> list[Any]:
        if not all(map(is_same_buffer, arrays[count::2], arrays[count + 1 :: 2])):
            raise RuntimeError(
                "An embedding table was used by another thread during its update. Use the model only between steps, "
                "or set TFDIST_EXT_KERNELS=0."
            )
        return [np.True_, *(function(*(one[()] for one in arrays[:count]), *arrays[count::2]) or ())]

    for variable in variables:
        # Like any update, this empty one gives the variable a new buffer if a save or a tensor holds the current one.
        with tf.control_dependencies(inputs):
            nothing = tf.zeros([0, variable.width], variable.dtype)
            tf.raw_ops.ResourceScatterUpdate(
                resource=variable.handle, indices=tf.zeros([0], tf.int64), updates=nothing
            )
        # Two reads have the same address only if neither is a copy.
        reads += [variable.read(), variable.read()]
    done, *results = tf.nest.flatten(tf.numpy_function(run, [*inputs, *reads], [tf.bool, *dtypes]))
    with tf.control_dependencies([done]):
        for variable in variables:  # It counts as a write, for which later reads wait.
            tf.raw_ops.DisableCopyOnRead(resource=variable.handle)
    return results
