"""How the pushes of a step add up, by hand: the first has 1 row and the second 3, so that they count 1/4 and 3/4."""

import types

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.parameter_server.program import aggregation
from tfdist_ext._src.parameter_server.program.layout import DenseParts, PushedUpdate, SparseParts
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.rules import Rule, rule_of_update

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def one_device(monkeypatch):
    """There is no ps here."""
    monkeypatch.setattr(aggregation, "FIRST_PS", "/CPU:0")


class Push:
    """What arrived of one push: gradients of one variable, new values and changes, all by position."""

    def __init__(self, rows, gradient=None, new=None, change=None):
        self.weight = self.rows = tf.constant(float(rows), tf.float64)
        self._gradient, self._new, self._change = gradient, new, change
        parts = SparseParts([]) if isinstance(gradient, tf.IndexedSlices) else DenseParts([])
        self.layout = types.SimpleNamespace(gradient_parts=[[parts]])

    def gradient(self, application, index):
        return [self._gradient]

    def new_value(self, index):
        return self._new

    def change(self, index):
        return self._change


def rows_of(values, rows):
    return tf.IndexedSlices(tf.constant(values), tf.constant(rows, tf.int64), tf.constant([4, 1], tf.int64))


def test_dense_gradients_are_averaged_by_rows():
    pushes = [Push(1, tf.constant([1.0, 2.0])), Push(3, tf.constant([3.0, 6.0]))]
    (total,) = aggregation.sum_gradients(pushes, aggregation.shares_of(pushes), 0, 0)
    # 1/4 + 9/4 and 2/4 + 18/4.
    assert total.numpy().tolist() == [2.5, 5.0]


def test_rows_of_a_table_are_summed_where_both_touched_them():
    pushes = [Push(1, rows_of([[4.0], [8.0]], [2, 0])), Push(3, rows_of([[4.0]], [2]))]
    (total,) = aggregation.sum_gradients(pushes, aggregation.shares_of(pushes), 0, 0)
    # Row 2: 4/4 + 12/4; row 0: 8/4.
    assert dict(zip(total.indices.numpy().tolist(), total.values.numpy()[:, 0].tolist(), strict=True)) == {
        2: 4.0,
        0: 2.0,
    }


def test_one_push_is_the_step_and_rows_that_are_all_masked_count_alike():
    assert aggregation.shares_of([Push(5)]) is None
    alike = aggregation.shares_of([Push(0), Push(0)])
    assert [alike(position, tf.float32).numpy() for position in (0, 1)] == [0.5, 0.5]
    fixed = aggregation.shares_of([Push(1), Push(3)], fixed_share=0.5)
    assert fixed(1, tf.float64).numpy() == 0.5


def new_value(current, pushes, *, is_fresh, dtype="float64", aggregated="mean", counted=False, rule=None):
    variable = keras.Variable(
        np.asarray(current, dtype), dtype=dtype, aggregation=aggregated, trainable=False
    )
    with tf.Graph().as_default():
        assigned = tf.compat.v1.placeholder(dtype) if counted else tf.zeros([], dtype)
    rule = rule or rule_of_update(variable, assigned, Verdict(), is_push=True)
    layout = types.SimpleNamespace(
        updates=[PushedUpdate(variable, rule, 0, None if dtype == "bool" else 0)], replays=[]
    )
    made = [
        Push(rows, new=tf.constant(new, dtype), change=tf.constant(change, dtype))
        for rows, new, change in pushes
    ]
    shares = aggregation.shares_of(made)
    ((_, value),) = aggregation.new_values(layout, made, shares, shares, is_fresh)
    return value.numpy().item()


@pytest.mark.parametrize("is_fresh", [True, False])
def test_totals_add_up_also_from_an_old_base(is_fresh):
    pushes = [(1, 7.0, 2.0), (3, 8.0, 3.0)]
    assert new_value(10.0, pushes, is_fresh=is_fresh, aggregated="sum") == 10.0 + 2.0 + 3.0


def test_statistics_become_the_mean_of_fresh_pushes_and_move_by_that_of_stale_ones():
    # Both computed on 1.0: the mean is 2/4 + 12/4.
    assert new_value(1.0, [(1, 2.0, 1.0), (3, 4.0, 3.0)], is_fresh=True) == 3.5
    # Computed on something older: 1 + 1/4 + 3 * 2/4.
    assert new_value(1.0, [(1, 2.0, 1.0), (3, 4.0, 2.0)], is_fresh=False) == 2.75


def test_integers_move_once_a_step_unless_they_count_rows():
    pushes = [(1, 7, 1), (3, 9, 3)]
    assert new_value(6, pushes, is_fresh=True, dtype="int64") == 7
    assert new_value(8, pushes, is_fresh=False, dtype="int64") == 8 + 1
    assert new_value(6, pushes, is_fresh=True, dtype="int64", counted=True) == 6 + 1 + 3


def test_only_first_replica_is_not_averaged():
    pushes = [(1, 2.0, 1.0), (3, 4.0, 3.0)]
    assert new_value(1.0, pushes, is_fresh=True, aggregated="only_first_replica") == 2.0
    assert new_value(5.0, pushes, is_fresh=False, aggregated="only_first_replica") == 6.0


def test_the_ways_that_a_trial_found():
    pushes = [(1, 2.0, 4.0), (3, 6.0, 8.0)]
    assert new_value(1.0, pushes, is_fresh=True, rule=Rule.SUM) == 2.0 + 6.0
    assert new_value(1.0, pushes, is_fresh=True, rule=Rule.MEAN_OF_CHANGES) == 1.0 + 4.0 / 4 + 3 * 8.0 / 4
    # A sum over rows times the rows: 4 rows, and per row 4/1 and 8/3, weighted 1/4 and 3/4.
    assert new_value(1.0, pushes, is_fresh=True, rule=Rule.CHANGE_PER_EXAMPLE) == pytest.approx(
        1.0 + 4 * (1.0 + 2.0), rel=1e-15
    )
