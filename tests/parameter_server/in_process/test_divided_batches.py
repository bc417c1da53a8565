"""The default policy of `fit` divides each batch among the workers, and equals one device."""

import contextlib
import functools
import itertools

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers

import tfdist_ext
from tests.parameter_server.in_process import models
from tests.support.one_device import in_written_order
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import logged
from tfdist_ext import events
from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.engine.paced_drivers import SimulatedDriver
from tfdist_ext.testing import WorkerJobError

pytestmark = pytest.mark.processes
# The last batch has fewer examples than there are workers.
NUM_ROWS, BATCH_SIZE = 42, 10
X, Y = oracle.regression_data(NUM_ROWS)
IDS = np.random.default_rng(0).integers(0, 6, (NUM_ROWS, 3))


def compiled(*stack, loss="mse", **options):
    model = keras.Sequential([keras.Input((3,)), *stack, layers.Dense(Y.shape[1])])
    model.compile(keras.optimizers.Adam(0.05), loss, metrics=["mae"], **options)
    return model


class Centered(layers.Layer):
    def call(self, x):
        return x - keras.ops.mean(x, axis=0)


class OfStaticSize(layers.Layer):
    def compute_output_shape(self, shape):
        return shape

    def call(self, x):
        return keras.ops.reshape(x, (x.shape[0], 3))


class Branching(layers.Layer):
    def call(self, x):
        if x.shape[0] is None:
            return x
        return 2 * x


class Noisy(layers.Layer):
    def call(self, x, training=False):
        return x + tf.random.normal(tf.shape(x), dtype=x.dtype) if training else x


MODELS = {
    "branching": lambda **options: compiled(Branching(), **options),
    "noise": lambda **options: compiled(layers.Dense(4), Noisy(), **options),
    "dropout": lambda **options: compiled(layers.Dense(8, "tanh"), layers.Dropout(0.3), **options),
    "summed and regularized": lambda **options: compiled(
        layers.Dense(4, kernel_regularizer="l2"), loss=keras.losses.MeanSquaredError("sum"), **options
    ),
    "summed": lambda **options: compiled(loss=keras.losses.MeanSquaredError("sum"), **options),
    "batch normalization": lambda **options: compiled(
        layers.Dense(4), layers.BatchNormalization(), **options
    ),
    "centered": lambda **options: compiled(layers.Dense(4), Centered(), **options),
    "static": lambda **options: compiled(OfStaticSize(), **options),
    "embedding": lambda **options: compiled(layers.Embedding(6, 2), layers.Flatten(), **options),
    "masked": lambda **options: compiled(layers.Embedding(6, 2, mask_zero=True), layers.GRU(2), **options),
}


def examples(x=X):
    return tf.data.Dataset.from_tensor_slices((x, Y))


def augmented(x, y):
    return tf.strings.to_number(tf.strings.as_string(x, 6), tf.float64), y


INPUTS = {
    "arrays": lambda: {"x": X, "y": Y, "batch_size": BATCH_SIZE},
    "weights": lambda: {"x": X, "y": Y, "sample_weight": np.abs(X[:, 0]), "batch_size": BATCH_SIZE},
    "ids": lambda: {"x": examples(IDS).batch(BATCH_SIZE)},
    "mapped": lambda: {"x": examples().shuffle(NUM_ROWS, seed=1).map(augmented, 2).batch(BATCH_SIZE)},
    "mapped batches": lambda: {
        "x": examples().batch(BATCH_SIZE).map(lambda x, y: (x - tf.reduce_mean(x), y))
    },
    "cached": lambda: {"x": examples().map(augmented).cache().batch(BATCH_SIZE)},
    "unknown length": lambda: {"x": examples().filter(lambda x, y: x[0] < 9).batch(BATCH_SIZE)},
    "repeated": lambda: {
        "x": examples().repeat().batch(BATCH_SIZE, drop_remainder=True),
        "steps_per_epoch": 3,
    },
    "generator": lambda: {
        "x": tf.data.Dataset.from_generator(
            lambda: examples().batch(BATCH_SIZE), output_signature=examples().batch(BATCH_SIZE).element_spec
        )
    },
}


class Pace:
    """Worker 1 is three times slower. Each stall delays the next push of a worker."""

    def __init__(self, stalls=()):
        self._stalls, self.times = dict(stalls), []

    def batch_seconds(self, worker, share):
        if self._stalls.get(len(self.times)) == worker:
            del self._stalls[len(self.times)]
            return 1000.0 * share
        return share * (3.0 if worker == 1 else 1.0)

    def applied(self, num_batches, seconds):
        self.times.append(seconds)


class Shrinking(keras.callbacks.Callback):
    """Changes the weights before and after each step."""

    def on_train_batch_begin(self, batch, logs=None):
        self.model.set_weights([0.9 * weight for weight in self.model.get_weights()])

    on_train_batch_end = on_train_batch_begin


def trained(strategy, model, data, size, epochs, assigns=False):
    models.in_double_precision()
    with oracle.scope_of(strategy):
        model = MODELS[model](steps_per_execution=size)
    with contextlib.nullcontext() if strategy else in_written_order():
        callbacks = [Shrinking()] * assigns
        history = model.fit(
            **INPUTS[data](), epochs=epochs, shuffle=False, verbose=0, callbacks=callbacks
        ).history
    values = [*model.get_weights(), *history.values(), model.optimizer.iterations.numpy()]
    return np.concatenate(list(map(np.ravel, values)))


def compared(cluster, model, data, size=1, epochs=2, stalls=None, backups=0, assigns=False):
    policy = tfdist_ext.Synchronous(backups, divide_batch=True) if backups else None
    strategy, pace, rows = models.strategy(cluster, policy), Pace(stalls or ()), []
    if stalls is not None:
        strategy.extended.make_driver = functools.partial(SimulatedDriver, pace)
    listener = events.subscribe(
        lambda name, fields: name == "step_applied" and rows.append([one.rows for one in fields["pushes"]])
    )
    with logged() as lines:
        actual = trained(strategy, model, data, size, epochs, assigns)
    events.unsubscribe(listener)
    distance = float(np.abs(actual - trained(None, model, data, size, epochs, assigns)).max())
    return {"distance": distance, "log": "\n".join(lines), "rows": rows, "times": pace.times}


def assert_divided(result):
    assert result["distance"] <= oracle.TOLERANCE
    assert result["rows"][0] == [3, 2, 3, 2]
    assert "differ" not in result["log"] and "Only speed" not in result["log"]


@pytest.mark.parametrize(
    "size", [pytest.param(1, marks=pytest.mark.full), pytest.param(3, marks=pytest.mark.quick)]
)
def test_preprocessed_batches_equal_one_device(chief_of_four, size):
    assert_divided(chief_of_four(compared, model="dropout", data="mapped", size=size))


@pytest.mark.full
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("data", sorted(INPUTS.keys() - {"ids", "mapped"}))
def test_each_kind_of_input(chief_of_four, data, size):
    result = chief_of_four(compared, model="dropout", data=data, size=size)
    assert result["distance"] <= oracle.TOLERANCE and result["rows"][0] == [3, 2, 3, 2]


@pytest.mark.full
@pytest.mark.parametrize(
    ("model", "data"),
    [
        ("noise", "arrays"),
        ("noise", "repeated"),
        ("summed", "weights"),
        ("summed and regularized", "arrays"),
        ("embedding", "ids"),
        ("masked", "ids"),
    ],
)
def test_each_kind_of_step_on_unequal_parts(chief_of_four, model, data):
    result = chief_of_four(compared, model=model, data=data, stalls=[])
    assert_divided(result)
    assert max(map(max, result["rows"])) > 3


@pytest.mark.full
@pytest.mark.parametrize(
    ("model", "data"), [("batch normalization", "arrays"), ("centered", "mapped"), ("static", "repeated")]
)
def test_a_step_that_cannot_be_divided_runs_on_whole_batches(chief_of_four, model, data):
    result = chief_of_four(compared, model=model, data=data)
    assert result["distance"] <= oracle.TOLERANCE
    assert result["rows"][0] == [BATCH_SIZE] and "is not data-parallel" in result["log"]


@pytest.mark.full
@pytest.mark.parametrize("data", ["mapped", "generator"])
def test_a_backup_worker_recomputes_a_late_part(chief_of_four, data):
    result = chief_of_four(
        compared, model="dropout", data=data, epochs=3, stalls=[[6, 2], [11, 0]], backups=1
    )
    assert result["distance"] <= oracle.TOLERANCE
    assert max(later - earlier for earlier, later in itertools.pairwise(result["times"])) < 2


@pytest.mark.full
@pytest.mark.skipif(
    not compat.KERAS_LOGS_OUTPUTS_BY_ROWS, reason="One device has no static batch size either."
)
def test_a_branch_on_the_batch_size_is_exact_or_an_error(chief_of_four):
    assert chief_of_four(compared, model="branching", data="repeated")["distance"] <= oracle.TOLERANCE
    with pytest.raises(WorkerJobError, match="which it is on parameter servers but not on one device"):
        chief_of_four(compared, model="branching", data="arrays")


@pytest.mark.full
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize(
    ("model", "data"),
    [
        ("dropout", "arrays"),
        ("dropout", "unknown length"),
        ("dropout", "repeated"),
        ("batch normalization", "generator"),
    ],
)
def test_a_step_sees_what_callbacks_have_assigned(chief_of_four, model, data, size):
    result = chief_of_four(compared, model=model, data=data, size=size, epochs=3, assigns=True)
    assert result["distance"] <= oracle.TOLERANCE


def with_deterministic_operations():
    tf.config.experimental.enable_op_determinism()
    return [compared([4, 2], "dropout", "mapped", **options) for options in ({"stalls": []}, {"size": 3})]


@pytest.mark.full
def test_deterministic_operations_keep_the_parts_equal(worker_pool):
    (results,) = worker_pool.run(
        with_deterministic_operations, num_workers=1, fresh=True, timeout_seconds=300
    )
    for result in results:
        assert_divided(result)
        assert result["rows"] == ([[3, 2, 3, 2]] * 4 + [[1, 1]]) * 2
