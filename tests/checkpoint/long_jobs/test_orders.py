"""Later calls continue the sequence of a shuffle's orders. The right values are those of plain Keras."""

import contextlib

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.long_jobs.scripts import strategy_for
from tests.support.tiers import short
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
SIZE = 16
IDS, LABELS = np.arange(SIZE), np.full(SIZE, 1e4, "float32")
# The pipeline after the shuffle, and the arguments of `fit`.
LOOPS = {
    "cut epochs": (lambda data: data.batch(2), {"steps_per_epoch": 2}),
    "whole epochs": (lambda data: data.batch(2), {"epochs": 2}),
    "steps of a whole epoch": (lambda data: data.batch(2), {"steps_per_epoch": 8, "epochs": 2}),
    "executions": (lambda data: data.batch(2), {"steps_per_epoch": 4}),
    "repeated": (lambda data: data.repeat().batch(2), {"steps_per_epoch": 2}),
    "two shuffles": (lambda data: data.batch(2).shuffle(2, seed=4), {}),
    "preprocessed": (lambda data: data.map(lambda x, y: (x, tf.sqrt(y * y))).batch(2), {}),
    "read by the chief": (lambda data: data.map(through_python).batch(2), {}),
    "evaluated": (lambda data: data.batch(2), {"steps_per_epoch": 2}),
    "validated": (lambda data: data.batch(2), {"steps_per_epoch": 2, "validation_steps": 2}),
    "cached": (lambda data: data.cache().batch(2), {}),
}


def through_python(x, y):
    return tf.ensure_shape(tf.numpy_function(lambda value: value, [x], x.dtype), ()), y


def new_counter(strategy, steps_per_execution=1):
    """Returns a model with a row for each example, which rises by the learning rate whenever it is trained on."""
    with strategy.scope():
        model = keras.Sequential([keras.Input((), dtype="int64"), keras.layers.Embedding(SIZE, 1, "zeros")])
        loss = keras.losses.MeanAbsoluteError(reduction="sum")
        rate = keras.optimizers.schedules.PolynomialDecay(1.0, 64, 65.0)  # Tells the steps apart.
        model.compile(keras.optimizers.SGD(rate), loss, steps_per_execution=steps_per_execution)
    return model


def script(loop, where, directory=None, crash=None, augments=False):
    """Returns the table and the evaluated loss after each of three calls."""
    tf.random.set_seed(None)
    (finish, arguments), results = LOOPS[loop], []
    model = new_counter(strategy_for(where), 2 if loop == "executions" else 1)
    shuffled = tf.data.Dataset.from_tensor_slices((IDS, LABELS)).shuffle(SIZE, seed=1)
    if augments:
        shuffled = shuffled.map(lambda x, y: (x, y + tf.random.uniform(())))
    if loop == "validated":
        validation = tf.data.Dataset.from_tensor_slices((IDS, LABELS + IDS * 100)).shuffle(SIZE, seed=2)
        arguments = {**arguments, "validation_data": validation.batch(2)}
    dataset, callbacks = None, []
    if directory is not None:
        state = TrainingState(model, finish(shuffled))
        manager = TrainingCheckpointManager(state, directory, save=EverySteps(1), asynchronous=False)
        dataset, callbacks = state.dataset, [manager.keras_callback()]
    elif loop in ("two shuffles", "cached"):
        dataset = finish(shuffled)

    def interrupt(batch, logs):
        if [len(results), batch] == crash:
            raise InterruptedError

    callbacks.append(keras.callbacks.LambdaCallback(on_train_batch_begin=interrupt))
    with contextlib.suppress(InterruptedError):
        for _ in range(3):
            data = finish(shuffled) if dataset is None else dataset
            history = model.fit(data, shuffle=False, verbose=0, callbacks=callbacks, **arguments).history
            losses = [model.evaluate(data, steps=2, verbose=0)] if loop == "evaluated" else []
            results.append([*model.get_weights()[0].ravel(), *losses, *history.get("val_loss", [])])
    return np.array(results)


def check(loop, where="parameter servers", directory=None, augments=False):
    if directory is not None:
        for crash in ([1, 0], [1, 1], [2, 1]):
            assert len(script(loop, where, directory, crash)) == crash[0]
    # Rows differ by at least 1 and losses by at least 1e-4 of their size if the examples differ.
    found, expected = script(loop, where, directory, augments=augments), script(loop, "one device")
    np.testing.assert_allclose(found, expected, rtol=1e-6, atol=1e-3)


@pytest.mark.parametrize("loop", short(["evaluated"], LOOPS))
def test_parameter_servers(loop, chiefs):
    chiefs.run(check, num_workers=1, timeout_seconds=300, loop=loop)


RESUMED = [
    "cut epochs",
    "whole epochs",
    "steps of a whole epoch",
    "two shuffles",
    "read by the chief",
    "validated",
    "evaluated",
]


@pytest.mark.full
@pytest.mark.parametrize("loop", RESUMED)
def test_restarts_on_parameter_servers(loop, chiefs, tmp_path):
    chiefs.run(check, num_workers=1, timeout_seconds=300, loop=loop, directory=str(tmp_path))


@pytest.mark.full
def test_workers_with_an_unseeded_augmentation(worker_pool):
    worker_pool.run(check, timeout_seconds=300, loop="cut epochs", where="workers", augments=True)


def count_examples(source):
    """Returns how many examples four calls of a quarter epoch reach."""
    strategy = strategy_for("parameter servers")
    model, shuffled = (
        new_counter(strategy),
        tf.data.Dataset.from_tensor_slices((IDS, LABELS)).shuffle(SIZE, seed=1),
    )

    def distribute():
        return strategy.distribute_datasets_from_function(
            lambda context: shuffled.shard(2, context.input_pipeline_id).batch(2)
        )

    once = distribute()
    for _ in range(4):
        model.fit(once if source == "distributed once" else distribute(), steps_per_epoch=2, verbose=0)
    return int(np.count_nonzero(model.get_weights()[0]))


@pytest.mark.full
@pytest.mark.parametrize("source", ["distributed once", "distributed anew"])
def test_dataset_functions(source, chiefs):
    # Which worker computes a batch depends on timing. One order would reach at most 4 examples of each shard.
    assert chiefs.run(count_examples, num_workers=1, timeout_seconds=300, source=source)[0] > 8


def train_on_both_parts(where):
    tf.random.set_seed(None)
    model = new_counter(strategy_for(where))
    fixed = tf.data.Dataset.from_tensor_slices((IDS, LABELS)).shuffle(SIZE, reshuffle_each_iteration=False)
    for part in (fixed.take(8), fixed.skip(8)):
        model.fit(part.batch(4), shuffle=False, verbose=0)
    return int(np.count_nonzero(model.get_weights()[0]))


@pytest.mark.full
@pytest.mark.parametrize("where", ["parameter servers", "workers"])
def test_the_parts_of_an_unseeded_shuffle_with_one_order_do_not_overlap(where, chiefs, worker_pool):
    pool, num_workers = (worker_pool, 2) if where == "workers" else (chiefs, 1)
    assert set(pool.run(train_on_both_parts, num_workers=num_workers, timeout_seconds=300, where=where)) == {
        SIZE
    }
