"""A loop returns the results of each batch, whatever their shapes and dtypes."""

import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.parameter_server.program.batch_loop import BatchLoop

pytestmark = pytest.mark.quick


def test_batches_keep_their_shapes_and_values_from_both_sources():
    data = tf.data.Dataset.range(5).map(
        lambda i: (i > 1, tf.as_string(i) + "\0", tf.ones([i, 4 - i], tf.bfloat16), tf.as_string(tf.range(i)))
    )
    step = list, [spec.dtype for spec in data.element_spec]
    fed, read = (BatchLoop(lambda: step, data.element_spec, is_fed) for is_fed in (True, False))
    iterator = iter(data)
    calls = [read.on_iterator(iterator, tf.constant(3, tf.int64))[0] for _ in range(3)]
    assert list(map(len, calls)) == [3, 2, 0]
    for results in (calls[0] + calls[1], fed.on_batches(list(data))[0]):
        for actual, expected in zip(tf.nest.flatten(results), tf.nest.flatten(list(data)), strict=True):
            assert actual.shape == expected.shape
            assert np.all(tf.constant(actual) == expected)
