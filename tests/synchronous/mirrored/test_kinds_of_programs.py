"""Losses, states, optimizers and collectives of a user's own: is the run still the one device's? float64, ragged.

13 rows in batches of 4: the last batch has one row, so that all replicas but one are empty.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored import programs_of_a_kind as programs

pytestmark = pytest.mark.usefixtures("float64")


def regression(rows=13):
    return oracle.batched(oracle.regression_data(rows), 4)


def assert_equal_to_one_device(make, data, replicas=2):
    actual = oracle.train(oracle.mirrored(replicas), make, data)
    oracle.assert_same_run(actual, oracle.train(None, make, data))
    return actual


class CountsNegatives(keras.layers.Layer):
    """Counts the negative values of each column."""

    def build(self, shape):
        self.negatives = self.add_weight(shape=shape[-1:], initializer="zeros", trainable=False)

    def call(self, x, training=False):
        if training:
            self.negatives.assign_add(keras.ops.sum(keras.ops.cast(x < 0, self.negatives.dtype), axis=0))
        return x


@pytest.mark.full
def test_a_count_of_negative_values_is_summed():
    x, y = oracle.regression_data(rows=11)

    def make():
        model = keras.Sequential([keras.Input((3,)), CountsNegatives(), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.1), "mse")
        return model

    run = assert_equal_to_one_device(make, oracle.batched((x, y), 4))
    (negatives,) = run["model"].non_trainable_variables
    assert negatives.numpy().tolist() == (2 * (x < 0).sum(axis=0)).tolist()  # Two epochs.
    assert negatives.numpy().all()


class RunningMaximum(keras.metrics.Metric):
    """No sum: the largest error seen."""

    def __init__(self):
        super().__init__(name="largest_error")
        self.largest = self.add_variable((), "zeros", name="largest")

    def update_state(self, y_true, y_pred, sample_weight=None):
        error = keras.ops.max(keras.ops.abs(y_true - y_pred))
        self.largest.assign(keras.ops.maximum(self.largest, error))

    def result(self):
        return self.largest


def test_a_running_maximum_is_exact_and_data_parallel(caplog):
    def make():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.01), "mse", metrics=[RunningMaximum()])
        return model

    assert_equal_to_one_device(make, regression())
    assert "not data-parallel" not in caplog.text


@pytest.mark.full
@pytest.mark.parametrize("eager", [False, True])
def test_f9_counts_and_totals_of_a_layer(eager):
    # Two epochs of 13 rows in 4 steps each: 26 rows, 8 steps, one row in the last.
    loss_of = programs.STEP_LOSSES["mean"]
    run = assert_equal_to_one_device(
        lambda: programs.by_hand(loss_of, counts=True, run_eagerly=eager), regression(), replicas=3
    )
    counts = {v.name: v.numpy() for v in run["model"].non_trainable_variables if v.shape == ()}
    assert {name: counts[name] for name in ("rows", "last_rows", "steps", "float_steps")} == {
        "rows": 26,
        "last_rows": 1,
        "steps": 8,
        "float_steps": 8.0,
    }


@pytest.mark.full
def test_f9_a_number_of_the_last_batch_is_no_total():
    """From zero a sum of changes and a sum of values look alike. The last batch of 11 rows in fours has 3."""
    run = assert_equal_to_one_device(
        lambda: programs.by_hand(programs.STEP_LOSSES["mean"], counts=True), regression(rows=11), replicas=2
    )
    (last,) = (v for v in run["model"].non_trainable_variables if v.name == "last_rows")
    assert int(last.numpy()) == 3


@pytest.mark.full
def test_f9_a_float_step_counter_is_exact_for_thousands_of_steps():
    # 9,990 steps, as in the report: float32 shares of a third made 9,991.2 of them.
    with oracle.mirrored(3).scope():
        model = keras.Sequential([keras.Input((3,)), programs.Counting(), keras.layers.Dense(1)])
        model.compile("sgd", "mse", steps_per_execution=999)
    data = tf.data.Dataset.from_tensors((np.zeros((3, 3)), np.zeros((3, 1)))).repeat(9990)
    model.fit(data, verbose=0)
    counting = model.layers[0]
    assert (int(counting.rows), int(counting.steps), float(counting.float_steps)) == (29970, 9990, 9990.0)


@pytest.mark.full
def test_f11_a_merge_call_in_a_step_is_refused():
    def merged(model, x, y):
        context = tf.distribute.get_replica_context()
        return context.merge_call(lambda strategy, loss: loss, args=(tf.reduce_mean(y - model(x)),))

    with oracle.mirrored(2).scope():
        model = programs.with_collective(merged)
    with pytest.raises(NotImplementedError, match="Use `all_reduce` or `all_gather`"):
        model.fit(regression(), verbose=0)


def _joined_gradients(strategy):
    """Returns the nodes of a training step that join several values which the graph optimizer may part again."""
    graphs = set()

    class Critic(keras.Sequential):
        def train_step(self, data):
            graphs.add(tf.compat.v1.get_default_graph())
            return super().train_step(data)

    with oracle.scope_of(strategy):
        layers = [keras.layers.Dense(2, activation="tanh"), keras.layers.Dense(1)]
        model = Critic([keras.Input((3,)), *layers])
        model.compile("sgd", lambda y, prediction: tf.reduce_mean(y * prediction, axis=-1))
    model.fit(regression(), verbose=0)
    nodes = [node for graph in graphs for node in graph.get_operations() if node.type == "IdentityN"]
    return [node.name for node in nodes if len({value.name for value in node.inputs}) > 2]


@pytest.mark.full
@pytest.mark.parametrize("replicas", [1, 2])
def test_f11_no_update_passes_a_read(replicas):
    """What `tests/support/one_device.py` tells of Keras without a strategy, which is the control."""
    assert not _joined_gradients(oracle.mirrored(replicas))
    assert _joined_gradients(None)


@pytest.mark.full
def test_f11_values_that_are_reduced_together_are_not_joined():
    """A list is summed value by value: what comes of one does not wait for the other, in the graph either."""
    strategy = oracle.mirrored(2)

    @tf.function
    def reduced():
        def both():
            context = tf.distribute.get_replica_context()
            index = tf.cast(context.replica_id_in_sync_group, "float64")
            return context.all_reduce("SUM", [index + 1.0, {"mean": 10.0 * index}])

        return [strategy.experimental_local_results(value) for value in tf.nest.flatten(strategy.run(both))]

    # Replicas 0 and 1: 1 + 2, and 0 + 10.
    assert [[float(copy) for copy in copies] for copies in reduced()] == [[3.0, 3.0], [10.0, 10.0]]
    nodes = [
        node for node in reduced.get_concrete_function().graph.get_operations() if node.type == "IdentityN"
    ]
    assert nodes and all(len(node.inputs) == 2 for node in nodes)


STATEFUL = {
    "GRU": lambda: keras.layers.GRU(2, stateful=True),
    "LSTM": lambda: keras.layers.LSTM(2, stateful=True),
    "Bidirectional": lambda: keras.layers.Bidirectional(keras.layers.LSTM(2, stateful=True)),
    "stacked cells": lambda: keras.layers.RNN(
        keras.layers.StackedRNNCells([keras.layers.GRUCell(2), keras.layers.LSTMCell(2)]), stateful=True
    ),
    "ConvLSTM1D": lambda: keras.layers.ConvLSTM1D(2, 1, stateful=True),
}


@pytest.mark.ci_cases("ConvLSTM1D-4")
@pytest.mark.parametrize("rows", [2, 4])
@pytest.mark.parametrize("name", sorted(STATEFUL))
def test_f12_stateful_layers_are_refused_by_name(name, rows):
    # A state for each row of the batch is no replica's to share: on 2 replicas each has other rows.
    shape = (3, 2, 1) if name == "ConvLSTM1D" else (3, 2)
    with oracle.mirrored(2).scope():
        layer = STATEFUL[name]()
        model = keras.Sequential([keras.Input(batch_shape=(rows, *shape)), layer])
        model.compile("sgd", "mse")
    x, y = np.zeros((4, *shape)), np.zeros((4, *model.output_shape[1:]))
    calls = (
        lambda: model.fit(x, y, batch_size=4, verbose=0),
        lambda: model.evaluate(x, y, batch_size=4, verbose=0),
        lambda: model.predict(x, batch_size=4, verbose=0),
    )
    for call in calls:
        with pytest.raises(NotImplementedError, match=f"`{layer.name}` is stateful"):
            call()


@pytest.mark.full
def test_a_variable_without_gradient_is_keras_own_warning():
    def without_keys(model, x, y):
        return tf.reduce_mean(tf.square(y - model.net(x)))

    with oracle.mirrored(2).scope():
        model = programs.by_hand(without_keys)
    kernel, bias = (variable.path for variable in model.keys.trainable_variables)
    with pytest.warns(UserWarning, match="Gradients do not exist for variables") as seen:
        model.fit(regression(), verbose=0)
    told = [str(w.message) for w in seen if "Gradients do not exist" in str(w.message)]
    assert len(told) == 1 and kernel in told[0] and bias in told[0]


@pytest.mark.full
def test_no_gradient_flows_through_an_assignment():
    """All rows are alike, so that the mean over the rows of a replica is that over the batch."""

    def make():
        layers = [keras.layers.Dense(3), programs.MovingMean(), keras.layers.Dense(1)]
        model = keras.Sequential([keras.Input((3,)), *layers])
        model.compile(keras.optimizers.SGD(0.1), "mse")
        return model

    assert_equal_to_one_device(make, oracle.batched((np.full((8, 3), 0.5), np.ones((8, 1))), 4))
