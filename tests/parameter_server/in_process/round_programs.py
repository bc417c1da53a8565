"""Runs on the chief: steps of several batches whose losses depend on the rows of all of them."""

import functools

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tests.parameter_server.in_process import models
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored import programs_of_a_kind as programs
from tfdist_ext._src.parameter_server.engine import half_push

# A round is two batches of two, and one batch of four on one device. Eleven rows: the last round has two and one.
ROWS, BATCH = 11, 2


def _difference(make, data, placed, **arguments):
    """Returns the largest difference of weights, optimizer and history from one device."""
    expected = oracle.train(None, make, oracle.batched(data, 2 * BATCH), **arguments)
    actual = oracle.train(placed, make, oracle.batched(data, BATCH), **arguments)
    logs = [
        np.max(np.abs(np.subtract(actual["history"][name], values)))
        for name, values in expected["history"].items()
    ]
    return float(max(oracle.largest_difference(actual, expected), *logs))


def read_after_assignment(cluster):
    """Returns the difference from one device of a layer that reads what it assigned, under `BoundedStaleness(0)`."""
    keras.config.set_floatx("float64")

    def make():
        layers = [keras.layers.Dense(3), programs.MovingMean(), keras.layers.Dense(1)]
        model = keras.Sequential([keras.Input((3,)), *layers])
        model.compile(keras.optimizers.SGD(0.1), "mse")
        return model

    data = oracle.batched(oracle.regression_data(ROWS), BATCH)
    expected = oracle.train(None, make, data)
    actual = oracle.train(models.strategy(cluster, "bounded 0"), make, data)
    return oracle.largest_difference(actual, expected)


def _table_model():
    inputs = keras.Input((2,), dtype="int64")
    rows = keras.layers.Embedding(20, 4)(inputs)
    outputs = keras.layers.Dense(1, activation="sigmoid")(keras.layers.Flatten()(rows))
    model = keras.Model(inputs, outputs)
    model.compile(keras.optimizers.SGD(0.1), keras.losses.Dice())
    return model


def tables(cluster):
    """Returns the difference from one device of a model with a table, whole and in shards on two ps."""
    keras.config.set_floatx("float64")
    generator = np.random.default_rng(5)
    data = generator.integers(0, 20, (ROWS, 2)), generator.uniform(size=(ROWS, 1))
    sharded = tf.distribute.experimental.partitioners.FixedShardsPartitioner(2)
    return {
        "whole": _difference(_table_model, data, models.strategy(cluster, "synchronous")),
        "sharded": _difference(_table_model, data, models.strategy(cluster, "synchronous", sharded)),
    }


def _loop(placed, batches, steps):
    keras.utils.set_random_seed(5)
    with oracle.scope_of(placed):
        model = programs.compiled("mse")
        optimizer = keras.optimizers.SGD(0.1)
        optimizer.build(model.trainable_variables)
    dice = keras.losses.Dice()

    def step(iterator):
        x, y = next(iterator)
        with tf.GradientTape() as tape:
            loss = dice(y, model(x, training=True))
        gradients = tape.gradient(loss, model.trainable_variables)
        optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))
        return loss

    if placed is None:
        iterator = iter(batches)
        losses = [float(step(iterator)) for _ in range(steps)]
    else:
        coordinator = tfdist_ext.ClusterCoordinator(placed)
        iterator = iter(
            coordinator.create_per_worker_dataset(placed.experimental_distribute_dataset(batches))
        )
        values = [coordinator.schedule(step, args=(iterator,)) for _ in range(steps)]
        coordinator.join()
        losses = [float(value.fetch()) for value in values]
    return [*model.get_weights(), np.array(losses)]


def custom_loop(cluster):
    """Returns the difference from one device of a loop whose steps compute Keras' Dice."""
    keras.config.set_floatx("float64")
    data = programs.fractions(12)
    expected = _loop(None, oracle.batched(data, 4), 3)
    actual = _loop(models.strategy(cluster, "synchronous"), oracle.batched(data, 2), 3)
    return max(float(np.max(np.abs(a - b))) for a, b in zip(actual, expected, strict=True))


def fed_by_the_chief(cluster):
    """Returns the difference from one device where the chief sends the batches."""
    keras.config.set_floatx("float64")
    x, y = programs.fractions(12)

    def rows(size):
        def batches():
            yield from ((x[i : i + size], y[i : i + size]) for i in range(0, len(x), size))

        return tf.data.Dataset.from_generator(
            batches,
            output_signature=(tf.TensorSpec((None, 3), tf.float64), tf.TensorSpec((None, 2), tf.float64)),
        )

    make = functools.partial(programs.compiled, keras.losses.Dice())
    expected = oracle.train(None, make, lambda: rows(4))
    actual = oracle.train(models.strategy(cluster, "synchronous"), make, lambda: rows(2))
    # Where a dataset does not know its size, one device counts a step more at the end of each epoch.
    pairs = zip(actual["weights"], expected["weights"], strict=True)
    return max(float(np.max(np.abs(a - b))) for a, b in pairs)


def refusal(cluster):
    """Returns the words with which late pushes are refused."""
    keras.config.set_floatx("float64")
    data = oracle.batched(programs.fractions(ROWS), BATCH)
    make = functools.partial(programs.compiled, keras.losses.Dice())
    try:
        oracle.train(models.strategy(cluster, "one backup, stale by 2"), make, data)
    except NotImplementedError as error:
        return str(error)
    return ""


def broken_second_halves(cluster):
    """Returns the difference from one device where the second halves of two pushes do not come through."""
    keras.config.set_floatx("float64")
    placed = models.strategy(cluster, "synchronous")
    send, calls = half_push.HalfPush.send, []

    def failing(computed, worker):
        calls.append(worker.index)
        if len(calls) in (2, 5):
            raise tf.errors.UnavailableError(None, None, "cut off")
        send(computed, worker)

    half_push.HalfPush.send = failing
    try:
        difference = _difference(
            functools.partial(programs.compiled, keras.losses.Dice()), programs.fractions(ROWS), placed
        )
    finally:
        half_push.HalfPush.send = send
    return difference, len(calls)
