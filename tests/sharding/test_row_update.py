"""Optimizers that update only the rows a step touched, by hand: 3 rows of one number, and row 1 has the gradient 2."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.sharding.row_update import updates_rows_only, updating_shards_and_rows
from tfdist_ext._src.sharding.sparse_gradients import mark_lazy

pytestmark = pytest.mark.quick


def table():
    return keras.Variable(np.ones([3, 1]), dtype="float64", name="table")


def touch(optimizer, variable, row, gradient=2.0):
    slices = tf.IndexedSlices(
        tf.constant([[gradient]], tf.float64), tf.constant([row], tf.int64), tf.constant([3, 1], tf.int64)
    )
    with updating_shards_and_rows(optimizer, lambda _, given: [given]):
        optimizer.apply([slices], [variable])
    return variable.numpy()[:, 0].tolist()


def test_sgd_moves_the_touched_row():
    assert touch(keras.optimizers.SGD(0.25), table(), 1) == [1.0, 0.5, 1.0]


def test_adagrad_writes_the_slots_of_the_row_back():
    optimizer, variable = keras.optimizers.Adagrad(0.5, initial_accumulator_value=0.0, epsilon=0.0), table()
    # The accumulator is 4, its root 2: the row moves by 0.5 * 2 / 2. Then it is 8.
    assert touch(optimizer, variable, 1) == [1.0, 0.5, 1.0]
    found = touch(optimizer, variable, 1)
    assert found == pytest.approx([1.0, 0.5 - 0.5 * 2 / 8**0.5, 1.0], rel=1e-15)


def test_momentum_is_exact_on_the_whole_table_only_and_lazy_where_the_user_says_so():
    optimizer, variable = keras.optimizers.SGD(0.25, momentum=0.5), table()
    assert not updates_rows_only(optimizer, variable)
    touch(optimizer, variable, 1)
    # Row 1 goes on by half of its last move, which was 0.5.
    assert touch(optimizer, variable, 0) == [0.5, 0.25, 1.0]
    lazy_optimizer, lazy = keras.optimizers.SGD(0.25, momentum=0.5), table()
    mark_lazy(lazy)
    assert updates_rows_only(lazy_optimizer, lazy)
    touch(lazy_optimizer, lazy, 1)
    assert touch(lazy_optimizer, lazy, 0) == [0.5, 0.5, 1.0]


def test_optimizers_with_norms_of_whole_variables_are_refused_by_name():
    variable = table()
    mark_lazy(variable)
    with pytest.raises(ValueError, match=r"`Lamb` computes with norms of whole variables.*`table`"):
        touch(keras.optimizers.Lamb(0.1), variable, 1)
