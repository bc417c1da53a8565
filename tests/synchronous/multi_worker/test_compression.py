"""Top-k compression with error feedback, between processes: nothing is lost, it comes later."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.conformance.matrix.models import sequence_data, sgd
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import assert_identical, logged, make_strategy
from tfdist_ext._src.data.digits import load_digits

pytestmark = pytest.mark.processes
# The last of four batches has one row, so that all replicas but one are empty.
ROWS, BATCH_SIZE = 13, 4


def dense_model(**arguments):
    model = keras.Sequential(
        [keras.Input((3,)), keras.layers.Dense(8, activation="tanh"), keras.layers.Dense(1)]
    )
    model.compile(keras.optimizers.Adam(0.01), "mse", **arguments)
    return model


def dense_data():
    return oracle.batched(oracle.regression_data(ROWS), BATCH_SIZE)


def embedding_model():
    layers = [keras.layers.Embedding(10, 4, mask_zero=True), keras.layers.LSTM(3), keras.layers.Dense(1)]
    model = keras.Sequential([keras.Input((6,), dtype="int32"), *layers])
    model.compile(sgd(), "mse")
    return model


def embedding_data():
    ids, targets = sequence_data(rows=9)
    return oracle.batched((ids, targets[:, 0]), 4)


def mixed_model():
    keras.mixed_precision.set_global_policy("mixed_float16")
    layers = [keras.layers.Dense(8, activation="tanh"), keras.layers.Dense(1, dtype="float32")]
    model = keras.Sequential([keras.Input((3,)), *layers])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    return model


CASES = {
    "adam": (dense_model, dense_data),
    "steps_per_execution": (functools.partial(dense_model, steps_per_execution=3), dense_data),
    "run_eagerly": (functools.partial(dense_model, run_eagerly=True), dense_data),
    "sparse": (embedding_model, embedding_data),
    "mixed_precision": (mixed_model, dense_data),
}


def residuals_of(strategy):
    return {name: value.numpy() for name, value in strategy.extended.compression_residuals.items()}


def train(name, fraction):
    make_model, data = CASES[name]
    keras.config.set_floatx("float32" if name == "mixed_precision" else "float64")
    compression = None if fraction is None else tfdist_ext.TopK(fraction=fraction, min_elements=2)
    strategy = make_strategy(compression=compression)
    run = oracle.train(strategy, make_model, data)
    residuals = residuals_of(strategy)
    run.pop("model").train_on_batch(*next(iter(data())))
    return {"run": run, "residuals": residuals, "within_epoch": residuals_of(strategy)}


@pytest.mark.parametrize(
    ("name", "layout"),
    [
        pytest.param("adam", (2, 1), marks=pytest.mark.full),
        pytest.param("adam", (3, 1), marks=pytest.mark.full),
        pytest.param("sparse", (2, 2), marks=pytest.mark.full),
        pytest.param("steps_per_execution", (2, 1), marks=pytest.mark.full),
        pytest.param("run_eagerly", (2, 1), marks=pytest.mark.full),
        ("mixed_precision", (2, 1)),
    ],
)
@pytest.mark.full
def test_everything_sent_is_no_compression(worker_pool, name, layout):
    num_workers, devices = layout
    job = {"num_workers": num_workers, "devices": devices, "name": name}
    (plain, *_) = worker_pool.run(train, fraction=None, **job)
    sent = worker_pool.run(train, fraction=1.0, **job)
    assert_identical([result["run"] for result in sent])
    # Two terms add up to the same in either order; three only to rounding.
    oracle.assert_same_run(sent[0]["run"], plain["run"], 0.0 if num_workers == 2 else oracle.TOLERANCE)
    assert plain["residuals"] == {}
    for result in sent:
        residuals = result["residuals"]
        # The scalar bias is below min_elements, and the table's gradient is sparse.
        assert residuals and not any("embedding" in path for path in residuals)
        assert all(not np.any(value) for value in residuals.values())


@pytest.mark.full
def test_part_of_it_sent_leaves_a_residual_on_each_worker_and_equal_weights(worker_pool):
    results = worker_pool.run(train, num_workers=2, devices=2, name="adam", fraction=0.3)
    assert_identical([result["run"] for result in results])
    first, second = (result["within_epoch"] for result in results)
    assert list(first) == list(second) and len(first) == 3
    assert all(first[path].any() and not np.array_equal(first[path], second[path]) for path in first)


def fit_linear_loss(optimizer, fraction):
    """The gradients do not depend on the weights, so SGD reaches the same ones whenever it receives them."""
    strategy = make_strategy(compression=fraction and tfdist_ext.TopK(fraction=fraction, min_elements=2))
    keras.config.set_floatx("float64")
    with strategy.scope():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, kernel_initializer="zeros")])
        model.compile(PLAIN_SGDS[optimizer](), lambda y_true, y_pred: y_true * y_pred)
    seen = []
    note = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: seen.append(model.get_weights()[0]))
    history = model.fit(
        dense_data(),
        epochs=2,
        validation_data=dense_data(),
        validation_freq=2,
        callbacks=[note],
        shuffle=False,
        verbose=0,
    )
    return {
        "kernels": seen,
        "val_loss": history.history["val_loss"],
        "steps": int(model.optimizer.iterations.numpy()),
    }


PLAIN_SGDS = {
    "plain": lambda: keras.optimizers.SGD(0.1),
    "accumulating": lambda: keras.optimizers.SGD(0.1, gradient_accumulation_steps=2),
    "scaled": lambda: keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.1), 4.0),
    "factor": lambda: keras.optimizers.SGD(0.1, loss_scale_factor=4.0),
}


@pytest.mark.ci_cases("plain")
@pytest.mark.parametrize("optimizer", PLAIN_SGDS)
def test_validation_and_callbacks_see_all_gradients_of_an_epoch(worker_pool, optimizer):
    (expected,) = worker_pool.run(fit_linear_loss, num_workers=1, optimizer=optimizer, fraction=None)
    for found in worker_pool.run(fit_linear_loss, optimizer=optimizer, fraction=0.3):
        assert found["steps"] == expected["steps"]
        np.testing.assert_allclose(found["kernels"], expected["kernels"], rtol=0, atol=oracle.TOLERANCE)
        np.testing.assert_allclose(found["val_loss"], expected["val_loss"], rtol=0, atol=oracle.TOLERANCE)


def continue_after_saving(path):
    keras.config.set_floatx("float64")
    strategy = make_strategy(compression=tfdist_ext.TopK(fraction=0.1, min_elements=2))
    with strategy.scope():
        model = dense_model()
    fit = {"x": dense_data(), "shuffle": False, "verbose": 0}
    model.fit(**fit, epochs=2)
    model.save(path)
    with strategy.scope():
        loaded = keras.models.load_model(path)
    model.fit(**fit, epochs=2)
    loaded.fit(**fit, epochs=2)
    weights = model.get_weights(), loaded.get_weights()
    model.train_on_batch(*next(iter(dense_data())))
    for save, suffix in ((model.save, ".keras"), (model.save_weights, ".weights.h5")):
        with pytest.raises(ValueError, match="`TopK` has not sent yet"):
            save(path + suffix)
    strategy.extended.restore_compression_residuals({})
    model.save(path + ".keras")
    return weights


@pytest.mark.full
def test_a_saved_model_continues_exactly_or_the_save_raises(worker_pool, tmp_path):
    for kept, loaded in worker_pool.run(continue_after_saving, path=str(tmp_path / "model.keras")):
        for one, other in zip(kept, loaded, strict=True):
            np.testing.assert_array_equal(one, other)


NUM_ELEMENTS = 12


def whole_gradients(replica_id, num_steps):
    """Returns whole numbers, so that sums are exact in any order."""
    return (
        np.random.default_rng(replica_id)
        .integers(-100, 100, size=(num_steps, NUM_ELEMENTS))
        .astype("float32")
    )


def descend(strategy, num_steps, first_step=0, weights=None, residuals=None, loss_scale=None, bad_step=None):
    """Takes SGD steps with gradients of each replica's own, in a loop by hand."""
    with strategy.scope():
        kernel = keras.Variable(np.zeros(NUM_ELEMENTS, "float32"), name="kernel")
        optimizer = keras.optimizers.SGD(1.0)
        if loss_scale is not None:
            # It grows at every other step.
            optimizer = keras.optimizers.LossScaleOptimizer(optimizer, loss_scale, dynamic_growth_steps=2)
        optimizer.build([kernel])
    if weights is not None:
        kernel.assign(weights)
    if residuals is not None:
        strategy.extended.restore_compression_residuals(residuals)

    def step(gradient):
        with tf.GradientTape() as tape:
            loss = optimizer.scale_loss(tf.reduce_sum(kernel.value * gradient))
        optimizer.apply_gradients([(tape.gradient(loss, kernel.value), kernel)])

    run = tf.function(lambda gradient: strategy.run(step, args=(gradient,)))
    gradients = {
        replica_id: whole_gradients(replica_id, 20) for replica_id in strategy.extended.local_replica_ids
    }

    def kept():
        return {path: value.numpy() for path, value in strategy.extended.compression_residuals.items()}

    history = []
    for number in range(first_step, first_step + num_steps):
        if number == bad_step and 1 in gradients:
            gradients[1][number, 5] = np.inf
        values = strategy.experimental_distribute_values_from_function(
            lambda context, number=number: tf.constant(gradients[context.replica_id_in_sync_group][number])
        )
        run(values)
        history.append({"weights": kernel.numpy(), "residuals": kept()})
    scale = float(optimizer.dynamic_scale.numpy()) if loss_scale is not None else None
    return {"weights": kernel.numpy(), "residuals": kept(), "history": history, "scale": scale}


def descend_from_zero(fraction=0.25, **arguments):
    compression = tfdist_ext.TopK(fraction=fraction, min_elements=2)
    return descend(make_strategy(compression=compression), num_steps=10, **arguments)


@pytest.mark.full
@pytest.mark.parametrize("devices", [1, 2])
def test_nothing_is_lost(worker_pool, devices):
    results = worker_pool.run(descend_from_zero, devices=devices)
    assert_identical([result["weights"] for result in results])
    num_replicas = 2 * devices
    expected = sum(whole_gradients(replica_id, 20)[:10].sum(axis=0) for replica_id in range(num_replicas))
    # Each step subtracts what was sent, so w = -(sum of all that was sent).
    left = sum(result["residuals"]["kernel"] for result in results)
    assert left.any()
    np.testing.assert_array_equal(-results[0]["weights"] + left, expected)


@pytest.mark.full
def test_a_growing_loss_scale_changes_nothing(worker_pool):
    # Powers of two multiply and divide without rounding.
    plain = worker_pool.run(descend_from_zero)
    scaled = worker_pool.run(descend_from_zero, loss_scale=2.0**10)
    assert scaled[0]["scale"] == 2.0**15  # Doubled at every other of ten steps.
    for one, other in zip(plain, scaled, strict=True):
        np.testing.assert_array_equal(one["weights"], other["weights"])
        np.testing.assert_array_equal(one["residuals"]["kernel"], other["residuals"]["kernel"])


@pytest.mark.full
def test_a_skipped_step_leaves_weights_and_residuals_of_all_workers(worker_pool):
    results = worker_pool.run(descend_from_zero, loss_scale=2.0**10, bad_step=4)
    assert_identical([result["weights"] for result in results])
    for result in results:
        before, after = result["history"][3], result["history"][4]
        np.testing.assert_array_equal(before["weights"], after["weights"])
        np.testing.assert_array_equal(before["residuals"]["kernel"], after["residuals"]["kernel"])
        assert result["scale"] == 2.0**13  # Steps 2 and 4 double it, step 5 halves it, 7 and 9 double it.
    # Step 5 has not happened on any worker: its gradients are missing, and nothing else.
    steps = [number for number in range(10) if number != 4]
    expected = sum(whole_gradients(replica_id, 20)[steps].sum(axis=0) for replica_id in range(2))
    left = sum(result["residuals"]["kernel"] for result in results)
    np.testing.assert_array_equal(-results[0]["weights"] + left, expected)


def descend_in_two_parts(restore):
    compression = tfdist_ext.TopK(fraction=0.25, min_elements=2)
    first = descend(make_strategy(compression=compression), num_steps=6)
    second = descend(
        make_strategy(compression=compression),
        num_steps=4,
        first_step=6,
        weights=first["weights"],
        residuals=first["residuals"] if restore else None,
    )
    return {"weights": second["weights"], "residuals": second["residuals"]}


def test_restored_residuals_continue_the_run(worker_pool):
    whole = worker_pool.run(descend_from_zero)
    parts = worker_pool.run(descend_in_two_parts, restore=True)
    for one, other in zip(whole, parts, strict=True):
        np.testing.assert_array_equal(one["weights"], other["weights"])
        np.testing.assert_array_equal(one["residuals"]["kernel"], other["residuals"]["kernel"])
    # The check sees what restoring is for.
    without = worker_pool.run(descend_in_two_parts, restore=False)
    assert not np.array_equal(without[0]["weights"], whole[0]["weights"])


def train_on_digits(fraction):
    keras.config.set_floatx("float32")
    keras.utils.set_random_seed(3)
    compression = None if fraction is None else tfdist_ext.TopK(fraction=fraction)
    strategy = make_strategy(compression=compression)
    with strategy.scope():
        layers = [keras.layers.Dense(128, activation="relu"), keras.layers.Dense(10)]
        model = keras.Sequential([keras.Input((8, 8, 1)), keras.layers.Flatten(), *layers])
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(keras.optimizers.SGD(0.1), loss, metrics=["accuracy"])
    data = load_digits("train", 32, shuffle_seed=1).repeat()
    with logged() as lines:
        model.fit(data, steps_per_epoch=200, verbose=0)
    evaluation = model.evaluate(load_digits("train", 64), verbose=0)
    return {
        "weights": model.get_weights(),
        "loss": evaluation[0],
        "accuracy": evaluation[1],
        "warned": any("saves no bandwidth" in line for line in lines),
        "residuals": sorted(strategy.extended.compression_residuals),
    }


@pytest.mark.full
def test_s23_one_percent_of_the_gradient_trains_digits_nearly_as_well(worker_pool):
    plain, _ = worker_pool.run(train_on_digits, fraction=None)
    results = worker_pool.run(train_on_digits, fraction=0.01)
    assert_identical([result["weights"] for result in results])
    compressed = results[0]
    # The two kernels; biases have fewer than 1024 elements.
    assert len(compressed["residuals"]) == 2 and not compressed["warned"]
    # Within 0.05 nats and 2 % after 200 steps. Seen: 0.312 and 93.6 % for both; 1.16 and 87 % where what is not sent
    # is forgotten.
    assert compressed["loss"] <= plain["loss"] + 0.05
    assert compressed["accuracy"] >= plain["accuracy"] - 0.02


def train_with_fraction(fraction):
    return train("adam", fraction)


@pytest.mark.full
def test_workers_that_compress_differently_are_told(worker_pool):
    outcomes = worker_pool.outcomes(train_with_fraction, per_worker=[{"fraction": 0.3}, {"fraction": 0.5}])
    for outcome in outcomes:
        assert outcome.failure.type_name == "SignatureMismatchError"
        assert "gradients/top_k/" in outcome.failure.message


@pytest.mark.parametrize(
    ("arguments", "part"),
    [
        ({"compression": 0.01}, "must be a `tfdist_ext.TopK`"),
        ({"compression": tfdist_ext.TopK(), "all_reduce": "tensorflow"}, "needs the ring"),
        (
            {
                "compression": tfdist_ext.TopK(),
                "communication_options": tf.distribute.experimental.CommunicationOptions(
                    implementation=tf.distribute.experimental.CommunicationImplementation.NCCL
                ),
            },
            "needs the ring",
        ),
    ],
)
def test_what_cannot_be_compressed_is_refused(arguments, part):
    with pytest.raises(ValueError, match=part):
        tfdist_ext.MultiWorkerMirroredStrategy(**arguments)


def test_one_task_has_nobody_to_send_to():
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(compression=tfdist_ext.TopK())
    with logged() as lines:
        strategy.extended.restore_compression_residuals({"kernel": np.zeros(4)})
    assert strategy.extended.compression_residuals == {}
    assert any("1 compression residuals are dropped" in line for line in lines)
