"""Random state, callbacks and metrics of training steps on several devices."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.conformance.matrix.models import gan
from tests.synchronous.mirrored import oracle

pytestmark = pytest.mark.usefixtures("float64")


def dense(units, **arguments):
    return keras.layers.Dense(units, **arguments)


@pytest.mark.full
def test_the_in_place_path_is_announced_once(caplog):
    caplog.set_level("INFO", logger="absl")
    oracle.train(oracle.mirrored(2), gan, oracle.batched(oracle.regression_data(13), 4), evaluates=False)
    announcements = [r.getMessage() for r in caplog.records if "applied in place" in r.getMessage()]
    assert len(announcements) == 1
    assert "not the compiled optimizer" in announcements[0]


def layout_run(num_devices, make_layers):
    keras.backend.clear_session()
    keras.utils.set_random_seed(9)
    with oracle.mirrored(num_devices).scope():
        model = keras.Sequential([keras.Input((3,)), *make_layers()])
        model.compile(keras.optimizers.SGD(0.05), "mse")
    model.fit(oracle.batched(oracle.regression_data(rows=14), 4), epochs=2, verbose=0, shuffle=False)
    return model


@pytest.mark.full
def test_dropout_trains_the_same_again_under_one_seed():
    def layers():
        return [
            dense(16),
            keras.layers.Dropout(0.4, seed=1),
            keras.layers.GaussianNoise(0.1, seed=2),
            dense(1),
        ]  # noqa: E731

    first, again = layout_run(2, layers), layout_run(2, layers)
    for one, other in zip(first.get_weights(), again.get_weights(), strict=True):
        np.testing.assert_array_equal(one, other)


@pytest.mark.full
def test_seed_state_moves_on_as_on_one_device():
    layers = lambda: [keras.layers.Dropout(0.4, seed=1), dense(1)]  # noqa: E731
    states = []
    for num_devices in (1, 3):
        model = layout_run(num_devices, layers)
        states.append(model.layers[0].seed_generator.state.numpy().tolist())
    # Two epochs of four batches draw eight seeds.
    assert states == [[1, 8]] * 2


class GeneratorNoise(keras.layers.Layer):
    """Draws from a tf.random.Generator of its own."""

    def __init__(self):
        super().__init__()
        self.generator = tf.random.Generator.from_seed(3)

    def call(self, x, training=False):
        return x + self.generator.normal(tf.shape(x), dtype=x.dtype) if training else x


@pytest.mark.full
def test_generator_state_is_one_on_all_replicas_after_ragged_batches():
    def make():
        return [GeneratorNoise(), dense(1)]

    first, again = (
        layout_run(4, make),
        layout_run(4, make),
    )  # Batches of 4, 4, 4 and 2 rows: two replicas idle.
    for one, other in zip(first.get_weights(), again.get_weights(), strict=True):
        np.testing.assert_array_equal(one, other)
    states = {tuple(component.numpy()) for component in first.layers[0].generator.state.values}
    assert len(states) == 1


@pytest.mark.full
def test_callbacks_see_the_global_values(tmp_path):
    def run(strategy):
        keras.utils.set_random_seed(2)
        with oracle.scope_of(strategy):
            model = keras.Sequential([keras.Input((3,)), dense(1)])
            model.compile(keras.optimizers.SGD(0.3), "mse")
        directory = tmp_path / ("one" if strategy is None else "two")
        callbacks = [
            keras.callbacks.EarlyStopping("val_loss", patience=1, restore_best_weights=True),
            keras.callbacks.ReduceLROnPlateau("val_loss", factor=0.5, patience=0),
            keras.callbacks.ModelCheckpoint(str(directory / "best.keras"), "val_loss", save_best_only=True),
        ]
        x, y = oracle.regression_data(rows=13)
        history = model.fit(
            oracle.batched((x, y), 4), validation_data=oracle.batched((x[:5] * 2, y[:5]), 4), epochs=12,
            verbose=0, shuffle=False, callbacks=callbacks,
        ).history  # fmt: skip
        loaded = keras.models.load_model(directory / "best.keras")
        return history, model.get_weights(), loaded.get_weights()

    history, weights, saved = run(oracle.mirrored(2))
    expected_history, expected_weights, expected_saved = run(None)
    assert len(history["loss"]) == len(expected_history["loss"])
    for name, values in expected_history.items():
        np.testing.assert_allclose(history[name], values, rtol=0, atol=1e-9, err_msg=name)
    for one, other in zip([*weights, *saved], [*expected_weights, *expected_saved], strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=1e-9)


def test_checkpoint_of_metrics_restores_the_whole_value(tmp_path):
    strategy = oracle.mirrored(3)
    with strategy.scope():
        metric = keras.metrics.Mean()
        model = keras.Sequential([keras.Input((3,)), dense(1)])
        model.compile("sgd", "mse", metrics=["mae"])
    x, y = oracle.regression_data(rows=7)
    model.fit(oracle.batched((x, y), 4), verbose=0)
    before = [v.numpy() for v in model.metrics_variables]
    assert before[1] == 7.0  # Rows counted by the loss tracker.
    checkpoint = tf.train.Checkpoint(variables=[v.value for v in model.metrics_variables])
    path = checkpoint.save(str(tmp_path / "metrics"))
    model.reset_metrics()
    assert model.metrics_variables[1].numpy() == 0.0
    checkpoint.restore(path)
    np.testing.assert_array_equal([v.numpy() for v in model.metrics_variables], before)
    del metric


@pytest.mark.full
def test_metric_in_a_custom_loop_is_summed_over_replicas():
    strategy = oracle.mirrored(4)
    with strategy.scope():
        metric = keras.metrics.Mean()

    @tf.function
    def step(batch):
        strategy.run(lambda values: metric.update_state(values), args=(batch,))

    metric.reset_state()
    for batch in strategy.experimental_distribute_dataset(tf.data.Dataset.range(10).batch(4).map(_as_double)):
        step(batch)
    assert float(metric.result()) == 4.5  # Mean of 0..9.
    metric.reset_state()
    assert float(metric.result()) == 0.0
    assert isinstance(strategy, tfdist_ext.MirroredStrategy)


def _as_double(x):
    return tf.cast(x, tf.float64)
