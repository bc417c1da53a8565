"""Applies a sparse gradient with one compiled loop, in the buffers of a table and its slot."""

from __future__ import annotations

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import shares_buffers
from tfdist_ext._src.sharding import kernels, slots, sparse_gradients
from tfdist_ext._src.sharding.kernels.buffers import Matrix, in_place
from tfdist_ext._src.sharding.members import members_of
from tfdist_ext._src.sharding.stacked_update import Target


def try_update(optimizer: keras.Optimizer, target: Target, rate: tf.Tensor) -> bool:
    """Updates a stack of tables in this process if a kernel has the optimizer's rule, and returns whether it did."""
    variable, gradient = target.variable, target.gradient
    if members_of(variable) is None or not sparse_gradients.is_distinct(gradient.indices):
        return False
    table = target.part_of(optimizer, variable)[0]
    # Copies must keep equal bits, also if some workers lack Numba.
    is_copied = (
        compat.whole_shape(variable) == tuple(table.shape)
        and tf.distribute.get_strategy().num_replicas_in_sync > 1
    )
    if is_copied or "CPU" not in table.device or table.dtype.name not in kernels.DTYPES:
        return False
    if not sparse_gradients.is_exact_by_rows(optimizer) or compat.is_compiling() or compat.is_exporting():
        return False
    if (loops := kernels.load()) is None or not shares_buffers():
        return False
    loop, scalars, parts = loops.sgd, [rate], [table]
    if isinstance(optimizer, keras.optimizers.Adagrad):
        name = variable.path.replace("/", "_") + "_accumulator"
        (squares,) = (slot for slot in slots.row_slots(optimizer, variable) if slot.name == name)
        loop, scalars = loops.adagrad, [rate, tf.convert_to_tensor(optimizer.epsilon, dtype_hint=table.dtype)]
        parts.append(target.part_of(optimizer, squares)[0])
    with tf.device(table.device):
        values = tf.ensure_shape(tf.cast(gradient.values, table.dtype), [None, table.shape[1]])
        inputs = [gradient.indices, values, *(tf.cast(one, table.dtype) for one in scalars)]
        in_place(loop, inputs, [Matrix(part.handle, part.dtype, part.shape[1]) for part in parts])
    return True
