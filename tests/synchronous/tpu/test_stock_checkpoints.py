"""Full-state checkpoints work under TensorFlow's `TPUStrategy`."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import tpu_emulator as emulator
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = [pytest.mark.processes, pytest.mark.tpu, pytest.mark.full]


def on_cores(cores):
    return tf.distribute.TPUStrategy(emulator.resolver(cores))


def make_dataset():
    # 48 rows in 6 batches; two rows for each of four replicas.
    rows = np.random.RandomState(5).rand(48, 3).astype("float32")
    return tf.data.Dataset.from_tensor_slices((rows, rows.sum(axis=1, keepdims=True))).batch(
        8, drop_remainder=True
    )


def make_model(strategy):
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((3,)),
                keras.layers.Dense(4),
                keras.layers.BatchNormalization(),
                keras.layers.Dropout(0.5, seed=3),
                keras.layers.Dense(1),
            ]
        )
        model.compile(keras.optimizers.Adam(0.1), "mse", metrics=["mae"], jit_compile=False)
    return model


class Crash(keras.callbacks.Callback):
    """Stops a `fit` the hard way after a number of batches."""

    def __init__(self, after):
        super().__init__()
        self._left = after

    def on_train_batch_end(self, batch, logs=None):
        self._left -= 1
        if not self._left:
            raise InterruptedError


def train(strategy, directory, crash_after=None):
    keras.utils.set_random_seed(7)
    model = make_model(strategy)
    state = TrainingState(model, make_dataset(), strategy=strategy)
    checkpoints = TrainingCheckpointManager(state, directory, save=EverySteps(4))
    callbacks = [checkpoints.keras_callback()]
    if crash_after is None:
        model.fit(state.dataset, epochs=3, callbacks=callbacks, shuffle=False, verbose=0)
    else:
        with pytest.raises(InterruptedError):
            model.fit(
                state.dataset,
                epochs=3,
                callbacks=[*callbacks, Crash(crash_after)],
                shuffle=False,
                verbose=0,
            )
        checkpoints.wait()
    return model


def values_of(model):
    found = [*model.variables, *model.optimizer.variables]
    return {variable.path: keras.ops.convert_to_numpy(variable) for variable in found}


def assert_same_bits(model, other):
    ours, theirs = values_of(model), values_of(other)
    assert len(ours) > 10
    for (path, value), expected in zip(ours.items(), theirs.values(), strict=True):
        np.testing.assert_array_equal(value, expected, err_msg=path)


@pytest.mark.parametrize("num_cores", [1, 4])
def test_fit_that_crashed_on_a_tpu_goes_on_bit_for_bit(tmp_path, num_cores):
    strategy = on_cores(num_cores)
    assert isinstance(strategy, tf.distribute.TPUStrategy) and strategy.num_replicas_in_sync == num_cores
    expected = train(strategy, tmp_path / "whole")
    # The tenth batch is in the middle of the second epoch; the last checkpoint is of step 8.
    train(strategy, tmp_path / "crashed", crash_after=10)
    resumed = train(strategy, tmp_path / "crashed")
    assert int(keras.ops.convert_to_numpy(resumed.optimizer.iterations)) == 18
    assert_same_bits(resumed, expected)
    for variable in resumed.trainable_variables:
        copies = [copy.numpy() for copy in variable.value.values]
        assert len(copies) == num_cores and all((copy == copies[0]).all() for copy in copies)


@pytest.mark.parametrize("other", ["one_device", "mirrored"])
@pytest.mark.parametrize("num_cores", [1, 4])
def test_the_state_of_a_tpu_is_restored_elsewhere(tmp_path, other, num_cores):
    trained = train(on_cores(num_cores), tmp_path)
    elsewhere = (
        tf.distribute.get_strategy()
        if other == "one_device"
        else tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])
    )
    model = make_model(elsewhere)
    state = TrainingState(model, make_dataset(), strategy=elsewhere)
    TrainingCheckpointManager(state, tmp_path).restore_or_initialize()
    # Saved at the end of `fit` too: three epochs of six.
    assert state.step == 18
    assert_same_bits(model, trained)


def test_the_state_of_one_device_is_restored_on_a_tpu(tmp_path):
    trained = train(tf.distribute.get_strategy(), tmp_path)
    strategy = on_cores(4)
    model = make_model(strategy)
    state = TrainingState(model, make_dataset(), strategy=strategy)
    TrainingCheckpointManager(state, tmp_path).restore_or_initialize()
    assert_same_bits(model, trained)
    model.fit(make_dataset(), epochs=1, shuffle=False, verbose=0)
    assert int(keras.ops.convert_to_numpy(model.optimizer.iterations)) == 24
