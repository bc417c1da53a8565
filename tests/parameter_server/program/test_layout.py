"""What a push holds: each tensor comes back as what it was, of variables that lie in one piece or in two."""

import dataclasses
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program import aggregation
from tfdist_ext._src.parameter_server.program import layout as layouts
from tfdist_ext._src.parameter_server.program.layout import PushLayout, ReceivedPush
from tfdist_ext._src.step.capture import Application, Capture
from tfdist_ext._src.step.contribution import Contribution
from tfdist_ext._src.step.replica_state import ReplicaState

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def one_device(monkeypatch):
    """There is no ps here."""
    monkeypatch.setattr(layouts, "FIRST_PS", tf.constant(0.0).device)


class Step(Capture):
    """What the trace of a step leaves behind: gradients of variables, what was assigned, and logs."""

    def __init__(self, gradients=(), assigned=(), scale=None):
        super().__init__()
        self.assigned = {id(variable): variable for variable, _ in assigned}
        self.state_mapping = {id(variable): tf.convert_to_tensor(new) for variable, new in assigned}
        if gradients:
            call = Application.of("sgd", [g for _, g in gradients], [v for v, _ in gradients])
            self.applications = [dataclasses.replace(call, scale=scale)]


def sent(step, logs=(), num_rows=5, **options):
    """Returns the layout of a step, and what arrives of its push."""
    made = []

    @tf.function
    def compute():
        contribution = Contribution.of(ReplicaState(None, 0, 1, capture=step), logs)
        made[:] = [
            PushLayout(contribution, step.initial_value, tf.constant(float(num_rows), tf.float64), **options)
        ]
        return made[0].pack(tf.constant(num_rows))

    buckets = compute()
    (layout,) = made
    assert layout.num_rows(buckets) == num_rows
    return layout, layout.unpack_here(buckets)


def in_two_shards(rows):
    """Returns a Keras variable of two columns, whose first `rows[0]` rows lie on one ps."""
    shards = [tf.Variable(tf.zeros([count, 2])) for count in rows]
    variable = keras.Variable(np.zeros((sum(rows), 2), "float32"), name="table")
    compat.store_in(variable, compat.ShardedVariable(shards))
    return variable


def test_a_gradient_comes_back_whole():
    variable = keras.Variable(np.zeros([2, 2]))
    layout, push = sent(Step([(variable, tf.constant([[1.0, 2.0], [3.0, 4.0]]))], scale=tf.constant(8.0)))
    assert [part.numpy().tolist() for part in push.gradient(0, 0)] == [[[1.0, 2.0], [3.0, 4.0]]]
    assert push.scale(0).numpy() == 8.0 and push.weight.numpy() == push.rows.numpy() == 5.0
    # Four floats, the scale, and the weight in double precision.
    assert layout.num_bytes == 4 * 4 + 4 + 8
    assert [(call.optimizer, call.gradients) for call in layout.calls] == [("sgd", [])] and not layout.tensors


def test_a_gradient_is_cut_where_its_variable_is():
    variable = in_two_shards([1, 2])
    _, push = sent(Step([(variable, tf.constant([[1.0, 2.0], [3.0, 4.0], [5.0, 6.0]]))]))
    parts = [part.numpy().tolist() for part in push.gradient(0, 0)]
    assert parts == [[[1.0, 2.0]], [[3.0, 4.0], [5.0, 6.0]]]


def test_each_row_of_a_table_travels_once_to_the_shard_that_holds_it():
    variable = in_two_shards([2, 3])
    values = tf.constant([[1.0, 1.0], [2.0, 2.0], [4.0, 4.0]])
    gradient = tf.IndexedSlices(values, tf.constant([3, 0, 3]), tf.constant([5, 2]))
    layout, push = sent(Step([(variable, gradient)]))
    first, second = push.gradient(0, 0)
    assert (first.indices.numpy().tolist(), first.values.numpy().tolist()) == ([0], [[2.0, 2.0]])
    # Row 3 is row 1 of the second shard: 1 + 4 of it.
    assert (second.indices.numpy().tolist(), second.values.numpy().tolist()) == ([1], [[5.0, 5.0]])
    # A row: two floats and its number, an int32.
    assert layout.packing.varying_bytes(layout.packing.pack(push.tensors)) == (2 * 4 + 4) * 2


def test_gradients_may_be_shortened_and_nothing_else():
    # bfloat16 keeps 8 significant bits.
    variable, statistic = keras.Variable(np.zeros(1)), keras.Variable(np.ones(1, "float32"), trainable=False)
    step = Step([(variable, tf.constant([257.0]))], [(statistic, [257.0])])
    _, push = sent(step, transfer_dtype=tf.bfloat16)
    assert push.gradient(0, 0)[0].numpy() == 256.0
    assert push.new_value(0).numpy() == 257.0 and push.change(0).numpy() == 256.0


def test_what_was_assigned_and_logged_comes_back_as_what_it_was():
    flag = keras.Variable(False, dtype="bool", trainable=False)
    loss, result = tf.constant(0.5), tf.constant(0.25)
    step = Step(assigned=[(flag, True)])
    step.note_result(types.SimpleNamespace(result=lambda: ["computed again"]), [result])
    layout, push = sent(
        step, {"loss": loss, "accuracy": result, "name": "text"}, rows=tf.constant(3.0, tf.float64)
    )
    assert push.new_value(0).numpy() and push.change(0) is None
    logs = aggregation.resolve_logs(layout, [push], None, [])
    assert logs == {"loss": 0.5, "accuracy": "computed again", "name": "text"}
    assert push.rows.numpy() == 3.0 and push.weight.numpy() == 5.0


def test_a_sharded_variable_is_for_optimizers_to_assign():
    with pytest.raises(ValueError, match="`table`, which is sharded; only optimizers may"):
        sent(Step(assigned=[(in_two_shards([1, 1]), tf.zeros([2, 2]))]))


def test_two_pushes_of_one_version_say_together_what_one_batch_would():
    """1 row and 3 rows count 1/4 and 3/4."""
    weight, table = keras.Variable(np.zeros(1)), keras.Variable(np.zeros([4, 1]))
    total = keras.Variable(np.full(1, 10.0, "float32"), trainable=False, aggregation="sum")
    mean = keras.Variable(np.ones(1, "float32"), trainable=False)

    def push(gradient, row, counted, moved, loss, num_rows):
        of_table = tf.IndexedSlices(tf.constant([[gradient]]), tf.constant([row]), tf.constant([4, 1]))
        step = Step(
            [(weight, tf.constant([gradient])), (table, of_table)], [(total, [counted]), (mean, [moved])]
        )
        return sent(step, {"loss": tf.constant(loss)}, num_rows=num_rows)

    layout, one = push(4.0, 2, 11.0, 2.0, 8.0, 1)
    _, other = push(8.0, 2, 13.0, 4.0, 4.0, 3)
    both = ReceivedPush(layout, aggregation.merged(one, other))
    assert both.gradient(0, 0)[0].numpy().tolist() == [4 / 4 + 8 * 3 / 4]
    (rows,) = both.gradient(0, 1)
    assert (rows.indices.numpy().tolist(), rows.values.numpy().tolist()) == ([2], [[7.0]])
    # 10 and 1 and 3 more; the mean of 2 and 4.
    assert (both.new_value(0).numpy().tolist(), both.change(0).numpy().tolist()) == ([14.0], [4.0])
    assert (both.new_value(1).numpy().tolist(), both.change(1).numpy().tolist()) == ([3.5], [2.5])
    assert both.log(0).numpy() == 5.0 and both.weight.numpy() == 4.0
    # Losses that are sums over rows: their gradients add up.
    sums = ReceivedPush(layout, aggregation.merged(one, other, of_sums=True))
    assert sums.gradient(0, 0)[0].numpy().tolist() == [12.0]
    assert sums.gradient(0, 1)[0].values.numpy().tolist() == [[12.0]]
