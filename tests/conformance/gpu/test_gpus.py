"""On the GPUs of one host: NCCL is chosen, memory grows, training equals one CPU device, and state moves to a CPU."""

import keras
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import device_graphs
from tests.synchronous.mirrored import oracle
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

pytestmark = [pytest.mark.processes, pytest.mark.gpu]

# Sums of the oracle's bound in yet another order, and tanh of another library that is off by a few last bits:
# 50 times the bound. A missing factor shows as 1e-3 or more.
TOLERANCE = 50 * oracle.TOLERANCE

GROWTH = """
import tensorflow as tf, tfdist_ext
print(tfdist_ext.choice_from_environment())
tfdist_ext.strategy_from_environment()
assert all(tf.config.experimental.get_memory_growth(gpu) for gpu in tf.config.list_physical_devices("GPU"))
"""


def make_model():
    model = keras.Sequential(
        [keras.Input((3,)), keras.layers.Dense(8, activation="tanh"), keras.layers.Dense(1)]
    )
    model.compile(keras.optimizers.SGD(0.1, momentum=0.5), "mse", metrics=["mae"])
    return model


def dataset():
    return oracle.batched(oracle.regression_data(), 8)


@pytest.mark.full
@pytest.mark.parametrize(("num_gpus", "words"), [(1, "1 GPU:"), (2, "2 GPUs:")])
def test_memory_grows_in_a_new_process(gpus, num_gpus, words):
    assert f"MirroredStrategy on {words}" in gpus.run("-c", GROWTH, num_gpus=num_gpus).stdout


def compare_with_one_cpu_device(num_gpus):
    keras.config.set_floatx("float64")
    strategy = tfdist_ext.MirroredStrategy()
    assert strategy.num_replicas_in_sync == len(tf.config.list_logical_devices("GPU")) == num_gpus
    if num_gpus > 1:
        options = strategy.extended._communication_options
        assert options.implementation == tf.distribute.experimental.CommunicationImplementation.NCCL
    with tf.device("CPU:0"):
        expected = oracle.train(tfdist_ext.MirroredStrategy(["CPU:0"]), make_model, dataset)
    oracle.assert_same_run(oracle.train(strategy, make_model, dataset), expected, TOLERANCE)


@pytest.mark.parametrize(
    "num_gpus", [pytest.param(1, marks=pytest.mark.full), pytest.param(2, marks=pytest.mark.quick)]
)
def test_all_gpus_train_as_one_cpu_device(gpus, num_gpus):
    gpus.call(compare_with_one_cpu_device, gpus_per_worker=num_gpus, num_gpus=num_gpus)


def inspect_a_step():
    device_graphs.check_training_step(tfdist_ext.MirroredStrategy())


@pytest.mark.full
def test_a_float32_step_stays_on_the_gpus(gpus):
    gpus.call(inspect_a_step)


def restore_on_a_cpu(directory):
    keras.config.set_floatx("float64")
    trained = oracle.train(tfdist_ext.MirroredStrategy(), make_model, dataset)["model"]
    TrainingCheckpointManager(TrainingState(trained, dataset()), directory).save()
    with tfdist_ext.MirroredStrategy(["CPU:0"]).scope():
        model = make_model()
    TrainingCheckpointManager(TrainingState(model, dataset()), directory).restore_or_initialize()
    return trained.get_weights(), model.get_weights()


def test_the_state_of_gpus_is_restored_on_a_cpu(gpus, tmp_path):
    ((saved, restored),) = gpus.call(restore_on_a_cpu, directory=str(tmp_path))
    for ours, theirs in zip(restored, saved, strict=True):
        assert (ours == theirs).all()
