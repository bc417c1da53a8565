"""The range check of embedding IDs is exact, and runs on the device that holds the IDs."""

import keras
import numpy as np
import pytest
import tensorflow as tf
from tensorflow.python.framework import kernels

from tfdist_ext._src.sharding import ids

pytestmark = pytest.mark.quick


@pytest.fixture
def table():
    return keras.Variable(np.zeros((5, 1)), name="table")


@pytest.mark.parametrize("values", [[], [-5, 4]])
def test_ids_in_range_pass(table, values):
    assert ids.checked(table, tf.constant(values, tf.int64)).numpy().tolist() == values


@pytest.mark.parametrize("value", [5, -6, 2**63 - 1, -(2**63)])
def test_an_id_out_of_range_is_named(table, value):
    with pytest.raises(tf.errors.InvalidArgumentError, match=rf"Received ID:\] \[{value}\]"):
        ids.checked(table, tf.constant([0, value], tf.int64))


def test_every_operation_on_int64_has_a_gpu_kernel(table):
    if not tf.test.is_built_with_gpu_support():
        pytest.skip("This build of TensorFlow has no GPU kernels.")
    check = tf.function(lambda values: ids.checked(table, values))
    graph = check.get_concrete_function(tf.TensorSpec([None], tf.int64)).graph
    kinds = {op.type for op in graph.get_operations() if op.node_def.attr["T"].type == tf.int64}
    assert "Max" in kinds
    for kind in kinds:
        assert any(
            all(tf.int64 in one.allowed_values.list.type for one in kernel.constraint if one.name == "T")
            for kernel in kernels.get_registered_kernels_for_op(kind).kernel
            if kernel.device_type in ("GPU", "DEFAULT")
        ), kind
