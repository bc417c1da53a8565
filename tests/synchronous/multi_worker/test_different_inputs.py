"""Workers that predict on different inputs, or train outside of `strategy.run`, get an error or a warning."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.mirrored import test_overwritten_variables as overwritten
from tests.synchronous.multi_worker.agreement import linear_model, make_strategy, pairs
from tfdist_ext.errors import ConfigurationMismatchError
from tfdist_ext.layers import ColumnParallelDense, RowParallelDense

pytestmark = pytest.mark.processes


def predictions(is_split):
    strategy = make_strategy(**({"layout": tfdist_ext.Layout(tensor=2)} if is_split else {}))
    rank = strategy.process_group.rank
    first, second = (ColumnParallelDense, RowParallelDense) if is_split else [keras.layers.Dense] * 2
    with strategy.scope():
        layers = [first(2, kernel_initializer="ones"), second(1, kernel_initializer="ones")]
        model = keras.Sequential([keras.Input((2,)), *layers])
    own = np.full((6, 2), 1 + 10 * rank, "float32")
    calls = [
        lambda: model.predict(own, verbose=0),
        lambda: model.predict(own[:1], verbose=0),
        lambda: model.predict(np.ones((4 + 2 * rank, 2)), verbose=0),
        lambda: model.predict(tf.data.Dataset.from_tensor_slices(own).batch(4), verbose=0),
        lambda: model.predict_on_batch(own),
        *([lambda: model(own), lambda: tf.function(model)(own)] if is_split else []),
    ]
    for call in calls:
        with (
            pytest.raises(ConfigurationMismatchError, match="different inputs"),
            strategy.translating_failures(),
        ):
            call()
    same = np.full((3, 2), 2, "float32")
    outputs = [model.predict(same, verbose=0), model.predict_on_batch(same), model(same).numpy()]
    with pytest.raises(ConfigurationMismatchError, match="different inputs"):
        model.predict(np.ones((4 + 4 * rank, 2)), batch_size=4, verbose=0)
    return outputs


@pytest.mark.ci_cases("False")
@pytest.mark.parametrize("is_split", [False, True])
def test_different_inputs_are_one_error_and_the_next_call_works(worker_pool, is_split):
    # Two units of 2 + 2 each.
    np.testing.assert_array_equal(worker_pool.run(predictions, is_split=is_split), np.full((2, 3, 3, 1), 8))


def plain_loop():
    strategy = make_strategy()
    model = linear_model(strategy)

    def gradients():
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(model(tf.ones([2, 1])))
        return tape.gradient(loss, model.trainable_weights)

    with strategy.scope(), pytest.raises(ValueError, match=r"strategy\.run\(step"):
        gradients()
    # Inspecting them is no training, and leaves the model usable.
    (gradient,) = gradients()
    model.set_weights([np.ones((1, 1))])
    for update in (
        lambda: model.optimizer.apply([gradient], model.trainable_weights),
        lambda: model.trainable_weights[0].assign_sub(gradient),
    ):
        with pytest.raises(
            ValueError, match=r"different_inputs.py:\d+ with a gradient that was computed outside"
        ):
            update()
    # One assignment may prune by the gradient. Another one after the next gradient is a training loop.
    (weight,) = model.trainable_weights
    weight.assign(weight * gradient)
    (gradient,) = gradients()
    with pytest.raises(ValueError, match="with a gradient that was computed outside"):
        weight.assign(weight - gradient)
    before = model.get_weights()[0].item()
    model.fit(pairs([1, 2], 2), verbose=0, shuffle=False)
    return float(gradient[0, 0]), before


def test_gradients_outside_of_run_can_be_inspected_but_not_applied(worker_pool):
    assert worker_pool.run(plain_loop) == [(1.0, 1.0)] * 2


def change_weights_later(everywhere, is_eager):
    strategy = make_strategy()
    with strategy.scope():
        model = keras.Sequential([keras.Input(()), keras.layers.Embedding(50, 3), keras.layers.Dense(1)])
        optimizer = keras.optimizers.SGD(0.01)

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(tf.square(model(x[:, 0]) - y))
        optimizer.apply(tape.gradient(loss, model.trainable_weights), model.trainable_weights)

    function, errors = step if is_eager else tf.function(step), []
    # The second worker has no example of the last batch.
    batches = list(strategy.experimental_distribute_dataset(pairs([1, 2, 3], 2)))
    for layer in model.layers:
        for batch in batches:
            strategy.run(function, batch)
        weights = layer.get_weights()
        if everywhere or strategy.is_leader:
            layer.set_weights([1.01 * one for one in weights])
        try:
            strategy.run(function, batches[0])
        except tf.errors.InvalidArgumentError as error:
            errors.append(error.message)
            layer.set_weights(weights)
    return errors


@pytest.mark.full
@pytest.mark.parametrize("is_eager", [False, True])
def test_weights_that_one_worker_changes_later_are_an_error(worker_pool, is_eager):
    assert worker_pool.run(change_weights_later, everywhere=True, is_eager=is_eager) == [[], []]
    for table, dense in worker_pool.run(change_weights_later, everywhere=False, is_eager=is_eager):
        assert (
            "embeddings`" in table and "kernel`" in dense and "has different values on the workers" in dense
        )


def weights_of_the_chief(everywhere):
    strategy = make_strategy()
    model = linear_model(strategy)
    if everywhere or strategy.is_leader:
        model.set_weights([np.ones((1, 1))])

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = keras.losses.MeanSquaredError()(y, model(x))
        model.optimizer.apply(tape.gradient(loss, model.trainable_weights), model.trainable_weights)

    try:
        for batch in strategy.experimental_distribute_dataset(pairs([1, 2, 3, 4], 2)):
            strategy.run(tf.function(step), batch)
    except Exception as error:
        return str(error)


@pytest.mark.full
@pytest.mark.parametrize("everywhere", [False, True])
def test_a_custom_loop_rejects_weights_that_only_the_chief_has_set(worker_pool, everywhere):
    for message in worker_pool.run(weights_of_the_chief, everywhere=everywhere):
        assert message is None if everywhere else "`set_weights` on every worker" in message


def float8_difference(options):
    actual = overwritten.train(make_strategy(**options), overwritten.float8)["weights"]
    expected = overwritten.train(None, overwritten.float8)["weights"]
    return max(np.abs(a - b).max() for a, b in zip(actual, expected, strict=True))


@pytest.mark.full
@pytest.mark.parametrize("options", [{}, {"shard_optimizer": True}, {"shard_weights": True}])
def test_float8_training_equals_one_device(worker_pool, options):
    assert max(worker_pool.run(float8_difference, options=options)) <= overwritten.TOLERANCE
