"""Sums are placed among the stateful operations of a backward pass, in one order."""

import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.synchronous.gradients.backward_order import InsertedSums

pytestmark = pytest.mark.quick


def test_each_sum_runs_between_the_stateful_operations_around_its_gradient():
    calls, kernels = [], [tf.Variable(tf.eye(2)) for _ in range(3)]

    def noted(text, tensor):
        return tf.ensure_shape(
            tf.numpy_function(lambda x: calls.append(text) or np.array(x), [tensor], tf.float32), [2, 2]
        )

    @tf.function(autograph=False)
    def step(x):
        with tf.GradientTape() as tape:
            for index in (1, 0, 2):
                x = tf.custom_gradient(lambda x, i=index: (x + 0, lambda g: noted(f"layer {i}", g)))(
                    x @ kernels[index]
                )
        gradients = [2 * gradient for gradient in tape.gradient(x, kernels)]
        noted("after", x)
        order = InsertedSums(gradients)
        *early, last = sorted(range(3), key=lambda index: order.position_of(gradients[index]))
        sums = [
            order.insert([gradients[i]], lambda i=i: noted(f"sum {i}", gradients[i]).op.inputs[0])
            for i in early
        ]
        order.finish([gradients[last]])
        return sums, gradients[last]

    step(tf.ones([2, 2]))
    assert calls == ["layer 2", "sum 2", "layer 0", "sum 0", "layer 1", "after"]
