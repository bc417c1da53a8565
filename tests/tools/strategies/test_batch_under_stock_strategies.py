"""`tfdist_ext.batch` gives the values and gradients of one device under TensorFlow's own strategies."""

import subprocess
import sys

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support.tiers import short
from tfdist_ext import batch

pytestmark = [pytest.mark.quick, pytest.mark.processes]
DEVICES = [f"CPU:{index}" for index in range(4)]
X = np.random.default_rng(0).normal(size=(8, 3))
OPERATIONS = {
    "gather": lambda x: tf.gather(batch.gather({"x": x})["x"], [5, 0, 5]) * [1.0, 2.0, 3.0],
    "sum": lambda x: batch.global_sum(x, axis=0),
    "mean": lambda x: batch.global_mean(x, axis=0, keepdims=True),
    "mean of all": batch.global_mean,
    "mask": lambda x: tf.reduce_sum(tf.where(batch.gather(x > 0), batch.gather(x), 0)),
}


def mirrored():
    # The collectives of two stock strategies in one process share instance keys, and fail.
    return tf.distribute.MirroredStrategy(DEVICES, tf.distribute.ReductionToOneDevice())


@pytest.fixture(params=short(["mirrored"], ["mirrored", "central storage"]))
def strategy(request):
    if request.param == "mirrored":
        return mirrored()
    return tf.distribute.experimental.CentralStorageStrategy(DEVICES)


def values_and_gradients(x, num_replicas):
    results = {}
    for name, operation in OPERATIONS.items():
        with tf.GradientTape() as tape:
            tape.watch(x)
            value = operation(x)
            loss = tf.reduce_sum(value**2) / num_replicas
        results[name] = value, tf.convert_to_tensor(tape.gradient(loss, x))
    return results


def check_unequal_batches(strategy):
    parts = np.split(X, [3, 5, 7])
    distribute = strategy.experimental_distribute_values_from_function
    inputs = distribute(lambda context: tf.constant(parts[context.replica_id_in_sync_group]))
    found = tf.function(lambda x: strategy.run(values_and_gradients, (x, 4)))(inputs)
    local = strategy.experimental_local_results
    replicas = local(distribute(lambda context: context.replica_id_in_sync_group))
    for name, (value, gradient) in values_and_gradients(tf.constant(X), 1).items():
        values, gradients = map(local, found[name])
        for one in values:
            np.testing.assert_allclose(one, value, rtol=1e-12, err_msg=name)
        for replica, one in zip(replicas, gradients, strict=True):
            np.testing.assert_allclose(
                one, np.split(gradient, [3, 5, 7])[int(replica)], rtol=1e-12, err_msg=name
            )


def test_values_and_gradients_with_unequal_batches(strategy):
    check_unequal_batches(strategy)


@pytest.mark.full
@pytest.mark.parametrize(
    ("num_workers", "name"), [(1, "MirroredStrategy(devices)"), (4, "MultiWorkerMirroredStrategy()")]
)
def test_the_same_with_tensorflows_collectives(num_workers, name, preloaded_python, pytestconfig):
    program = (
        "import tensorflow as tf\n"
        "cpu = tf.config.list_physical_devices('CPU')[0]\n"
        "tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 4)\n"
        f"devices = {DEVICES}; strategy = tf.distribute.{name}\n"
        "from tests.tools.strategies.test_batch_under_stock_strategies import check_unequal_batches\n"
        "check_unequal_batches(strategy)"
    )
    launcher = [sys.executable, "-m", "tfdist_ext", "run", "--workers", str(num_workers), "--"]
    command = [*launcher, sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, cwd=pytestconfig.rootpath)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]


def test_a_mean_counts_more_elements_than_a_half_can():
    strategy = mirrored()
    means = strategy.run(lambda: batch.global_mean(tf.fill([70_000], tf.constant(0.5, tf.float16))))
    assert [float(mean) for mean in means.values] == [0.5] * 4


def test_the_mean_of_scalars_is_an_error():
    with pytest.raises(ValueError, match="weighted wrongly.*per-example values"):
        mirrored().run(lambda: batch.global_mean(tf.constant(1.0)))


class Retrieval(keras.Model):
    """In-batch negatives, with a weight on each side of the gather."""

    def __init__(self):
        super().__init__()
        self.users = self.add_weight(shape=(3, 4), initializer=keras.initializers.RandomNormal(0, 1, seed=1))
        self.temperature = self.add_weight(shape=(), initializer="ones")
        self.built = True

    def train_step(self, x):
        with tf.GradientTape() as tape:
            local = tf.matmul(x, self.users)
            rows = batch.gather(local - batch.global_mean(local, axis=0))
            scores = tf.matmul(rows, tf.tanh(rows), transpose_b=True) * self.temperature
            loss = keras.losses.SparseCategoricalCrossentropy(True)(tf.range(tf.shape(scores)[0]), scores)
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {"loss": loss}


def trained_weights(strategy):
    with strategy.scope():
        model = Retrieval()
        model.compile(keras.optimizers.SGD(0.1), jit_compile=False)
    dataset = tf.data.Dataset.from_tensor_slices(X.astype("float32")).batch(8, drop_remainder=True)
    model.fit(dataset, epochs=3, shuffle=False, verbose=0)
    return model.get_weights()


@pytest.mark.parametrize("kind", ["stock", "ours"])
@pytest.mark.full
def test_one_model_with_a_keras_loss_trains_as_on_one_device(kind):
    expected = trained_weights(tf.distribute.get_strategy())
    assert abs(expected[1] - 1) > 0.01
    strategy = mirrored() if kind == "stock" else tfdist_ext.MirroredStrategy(DEVICES)
    for found, wanted in zip(trained_weights(strategy), expected, strict=True):
        # A few float32 roundings of values near 1.
        np.testing.assert_allclose(found, wanted, atol=1e-5)
