"""`place_model` spreads a model over logical CPUs, changes no result, and harms nothing that existed before."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers

from tfdist_ext.placement import InfeasiblePlacementError, explain, on, place_model

pytestmark = pytest.mark.quick
DEVICES = ["CPU:1", "CPU:2"]
X = np.random.default_rng(0).normal(size=(10, 64))
BATCH = X[:4], X[:4]
LAYER_BYTES = 4 * 65 * 64
LIMIT = 9 * LAYER_BYTES  # One layer with Adam takes four times its weights, and temporary tensors.


def compiled(*stack, optimizer="adam", **options):
    model = keras.Sequential([keras.Input((64,)), *stack])
    model.compile(optimizer, "mse", **options)
    return model


def create():
    return compiled(layers.Dense(64, "tanh", name="a"), layers.Dropout(0.5), layers.Dense(64, name="b"))


def devices_of(variables):
    return [one.value.device[-5:] for one in variables if one.ndim == 2]


def test_a_placed_model_equals_the_plain_one_and_saves_without_its_devices(tmp_path):
    results = []
    for build in create, lambda: place_model(create, BATCH, DEVICES, LIMIT):
        keras.utils.clear_session(free_memory=False)
        keras.utils.set_random_seed(1)
        model = build()
        model.fit(X, X, batch_size=4, verbose=0)
        results.append({one.path: one.numpy() for one in model.variables})
    np.testing.assert_equal(*results)
    assert devices_of(model.weights) == DEVICES == devices_of(model.optimizer.variables)[::2]

    report = explain(model)
    assert [(row.variable_bytes, row.slot_bytes) for row in report.devices[:2]] == [
        (LAYER_BYTES, 2 * LAYER_BYTES)
    ] * 2
    assert [one.num_bytes for one in report.transfers if {one.source, one.destination} == {*DEVICES}] == [
        1024
    ] * 2
    assert "CPU:2: sequential/b" in str(report) and not report.notes

    model.save(tmp_path / "model.keras")
    np.testing.assert_array_equal(keras.models.load_model(tmp_path / "model.keras")(X), model(X))
    model.export(tmp_path / "served", verbose=False)
    assert b"CPU:2" not in (tmp_path / "served/saved_model.pb").read_bytes()
    loaded = place_model(lambda: keras.models.load_model(tmp_path / "model.keras"), BATCH, DEVICES, LIMIT)
    assert devices_of(loaded.optimizer.variables)[::2] == DEVICES
    for one, other in zip(*(m.weights + m.optimizer.variables for m in (model, loaded)), strict=True):
        np.testing.assert_array_equal(one, other)
    saved = (tmp_path / "model.keras").read_bytes()
    with pytest.raises(ValueError, match="save the model after `place_model`"):
        place_model(lambda: create().save(tmp_path / "model.keras"), BATCH, DEVICES)
    assert (tmp_path / "model.keras").read_bytes() == saved
    model.compile("sgd", "mse")
    assert "have changed" in str(explain(model))


def test_a_model_that_fits_stays_on_the_first_device_except_for_pinned_layers():
    def with_pin():
        with on("CPU:3"):
            pinned = layers.Dense(64)
        return compiled(layers.Dense(64), pinned, layers.Dense(64), optimizer="sgd")

    assert devices_of(place_model(with_pin, BATCH, DEVICES).weights) == ["CPU:1", "CPU:3", "CPU:1"]


def test_the_error_names_the_layer_and_the_missing_bytes_before_anything_is_allocated():
    def huge():  # 256 TiB.
        keras.utils.clear_session(free_memory=False)
        return compiled(
            layers.Dense(2**23), layers.Dense(2**23, name="wide"), layers.Dense(64), optimizer="sgd"
        )

    with pytest.raises(
        InfeasiblePlacementError, match=r"lacks [\d,]+ bytes .* layer '\w+/wide', with 256.0 TiB"
    ):
        place_model(huge, BATCH, DEVICES, 1e12)
    with pytest.raises(InfeasiblePlacementError) as failure:
        place_model(create, BATCH, ["CPU:1"], LIMIT)
    enough = LIMIT + failure.value.missing_bytes
    assert explain(place_model(create, BATCH, ["CPU:1"], enough)).devices[0].peak_bytes == enough


@pytest.mark.full
@pytest.mark.parametrize("devices", [["CPU:0", "CPU:1"], ["CPU:1", "CPU:0"]])
def test_whether_a_model_fits_does_not_depend_on_the_order_of_unequal_devices(devices):
    def create_ranker():
        hidden = [layers.Dense(256, "relu") for _ in range(3)]
        stack = [layers.Embedding(20_000, 32), layers.Flatten(), *hidden, layers.Dense(1)]
        model = keras.Sequential([keras.Input((5,), dtype="int32"), *stack])
        model.compile("adam", "mse")
        return model

    # The host is one of the devices, so the table cannot move there for free. It needs most of the larger one.
    batch = np.zeros((32, 5), "int32"), np.zeros((32, 1))
    model = place_model(create_ranker, batch, devices, {"CPU:0": 4e6, "CPU:1": 16e6})
    assert devices_of(model.weights) == ["CPU:1"] + ["CPU:0"] * 4


def test_layers_and_optimizers_from_outside_stay_usable():
    built, unbuilt, optimizer = layers.Dense(64), layers.Dense(64), keras.optimizers.Adam()
    before = built(X)
    model = place_model(lambda: compiled(built, unbuilt, layers.Dense(64), optimizer="sgd"), BATCH, DEVICES)
    assert devices_of(model.weights) == ["CPU:0", "CPU:0", "CPU:1"] and unbuilt.kernel.numpy().std() > 0
    np.testing.assert_array_equal(built(X), before)
    with pytest.raises(ValueError, match="must create its optimizer"):
        place_model(lambda: compiled(layers.Dense(64), optimizer=optimizer), BATCH, DEVICES)
    with pytest.raises(ValueError, match="must create a new model"):
        place_model(lambda: model, BATCH, DEVICES)
    assert not optimizer.built and not model.optimizer.built


def test_a_function_that_changes_between_calls_is_refused():
    cached = functools.cache(lambda: layers.Dense(64))
    with pytest.raises(ValueError, match="must not cache its layers"):
        place_model(lambda: compiled(cached(), optimizer="sgd"), BATCH, DEVICES)
    depths = iter([1, 2])
    with pytest.raises(ValueError, match="same layers and weights in each call"):
        place_model(lambda: compiled(*(layers.Dense(64) for _ in range(next(depths)))), BATCH, DEVICES)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"model_fn": lambda: create()(X)}, "read a weight"),
        ({"model_fn": lambda: create().get_weights()}, "read a weight"),
        ({"model_fn": keras.Sequential}, "compiled with an optimizer"),
        ({"model_fn": lambda: compiled(layers.Dense(64), run_eagerly=True)}, "run_eagerly"),
        ({"batch": 32}, "`batch` must consist of arrays"),
        ({"batch": X}, "`batch`.* targets"),
        ({"batch": (tf.TensorSpec([None, 64]),) * 2}, "of known shape"),
        ({"devices": "CPU:0"}, "list of distinct names"),
        ({"devices": ["CPU:0", "cpu:0"]}, "list of distinct names"),
        ({"devices": ["GPU:0"]}, "no device 'GPU:0'"),
        ({"memory_bytes": "8GB"}, "positive numbers"),
        ({"memory_bytes": {"GPU:0": 1e9}}, "no device 'GPU:0'"),
    ],
)
def test_invalid_arguments(arguments, message):
    with pytest.raises(ValueError, match=message):
        place_model(**{"model_fn": create, "batch": BATCH, "devices": DEVICES} | arguments)
    assert layers.Dense(1)(X).device.endswith("CPU:0")
