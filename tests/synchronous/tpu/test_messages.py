"""What the TPU strategy tells its user: errors with a line and a remedy, and warnings."""

import dataclasses

import keras
import numpy as np
import pytest
import tensorflow as tf
from absl import logging
from keras import layers
from tensorflow.python.eager import context

import tfdist_ext
from tests.support import tpu_emulator as emulator
from tests.support.tpu_emulator import lowering
from tests.synchronous.tpu import cases
from tests.synchronous.tpu.cases import CASES, LABELS, ROWS, Case, strategy_on
from tfdist_ext._src.synchronous.tpu import custom_loops

pytestmark = [pytest.mark.processes, pytest.mark.tpu]
HERE = r"at \S+test_messages.py:\d+"


def fit(case, strategy, data=None):
    model = case.build(strategy)
    model.fit(case.dataset() if data is None else data, verbose=0, shuffle=False)
    return model


def warnings_of(monkeypatch):
    found = []
    monkeypatch.setattr(logging, "warning", lambda text, *values: found.append(text % values))
    return found


class Training(layers.Layer):
    def __init__(self, function):
        super().__init__(autocast=False)
        self.function = function

    def call(self, x, training=False):
        return tf.cast(self.function(x) if training else x, tf.float32)


def calling(function):
    return Case(cases.dense(lambda: Training(function)))


def images(layer):
    inner = [keras.Input((8, 8, 3)), layer, layers.GlobalAveragePooling2D(), layers.Dense(1)]
    return keras.Sequential(inner)


def with_partial_sum():
    total = tf.Variable(
        0.0,
        False,
        synchronization=tf.VariableSynchronization.ON_READ,
        aggregation=tf.VariableAggregation.SUM,
        name="seen",
    )
    return cases.dense(lambda: Training(lambda x: [total.assign_add(x[0, 0]), x][1]))()


UNSUPPORTED = {
    "python": (
        calling(lambda x: x + tf.ensure_shape(tf.numpy_function(np.sin, [x], tf.float32), x.shape)),
        f"PyFunc operation {HERE} has no TPU kernel. Remove it.*match_single_device=False",
    ),
    "float64": (
        calling(lambda x: tf.sin(tf.cast(x, tf.float64))),
        f"{HERE} computes in float64. Use float32",
    ),
    "dynamic": (
        calling(lambda x: x + tf.reduce_sum(tf.boolean_mask(x, x > 0))),
        f"Where operation {HERE} has a shape that depends on the data. Keep the shape fixed",
    ),
    "rotation": (
        Case(lambda: images(layers.RandomRotation(0.1)), (cases.IMAGES, LABELS)),
        "ImageProjectiveTransformV3 operation .* has no TPU kernel",
    ),
    "crop": (
        Case(lambda: images(layers.RandomCrop(4, 4)), (cases.IMAGES, LABELS)),
        "`RandomCrop`.*dataset.map",
    ),
    "double_input": (
        Case(
            lambda: keras.Sequential([keras.Input((4,), dtype="float64"), Training(lambda x: x - 1e9)]),
            (ROWS.astype("float64"), ROWS),
        ),
        f"{HERE} computes with float64 input",
    ),
    "strings": (
        Case(
            lambda: keras.Sequential(
                [keras.Input((1,), dtype="string"), layers.Hashing(4, output_mode="one_hot")]
            ),
            (ROWS[:, :1].astype(str), ROWS),
        ),
        "its input has strings. Call `TextVectorization`",
    ),
    "double_weights": (Case(policy="float64"), "kernel` has the dtype float64. Use float32"),
    "lookup": (
        Case(
            lambda: keras.Sequential(
                [keras.Input((6,), dtype="int32"), layers.IntegerLookup(vocabulary=[1, 2]), layers.Dense(1)]
            ),
            (cases.TOKENS, LABELS),
        ),
        "LookupTableFindV2 operation .* has no TPU kernel. Remove it, or move it into the dataset",
    ),
    "partial_sum": (Case(with_partial_sum), "writes to `seen.*aggregated on read"),
}


@pytest.mark.parametrize(
    "name",
    [name if name == "dynamic" else pytest.param(name, marks=pytest.mark.full) for name in UNSUPPORTED],
)
def test_an_unsupported_step_gets_one_error_and_changes_nothing(name):
    case, message = UNSUPPORTED[name]
    model = case.build(strategy_on(4))
    before = model.get_weights()
    with pytest.raises(tfdist_ext.TPUStepError, match=message):
        model.fit(case.dataset(), verbose=0, shuffle=False)
    np.testing.assert_equal(model.get_weights(), before)


@pytest.mark.full
def test_any_other_failure_of_the_compiler_names_the_way_back(monkeypatch):
    def fail(*_):
        raise lowering.CompilationError("an unforeseen reason")

    monkeypatch.setattr(lowering, "lower", fail)
    with pytest.raises(tfdist_ext.TPUStepError, match="unforeseen reason.*`match_single_device=False`"):
        fit(Case(), strategy_on(4))


@pytest.mark.full
def test_an_error_of_the_input_is_not_blamed_on_the_compiler():
    case = Case(options=lambda: {"steps_per_execution": 4})
    data = (
        case.dataset()
        .enumerate()
        .map(lambda i, b: (tf.debugging.check_numerics(b[0] / float(i < 1), "xla"), b[1]))
    )
    with pytest.raises(tf.errors.InvalidArgumentError, match="Inf"):
        fit(case, strategy_on(4), data)


@pytest.mark.full
def test_unsupported_settings_are_errors(monkeypatch):
    strategy = strategy_on(4)
    with strategy.scope():
        model = cases.dense()()
        with pytest.raises(tfdist_ext.TPUStepError, match="run_eagerly"):
            model.compile("sgd", "mse", run_eagerly=True)
        with pytest.raises(NotImplementedError, match="outside of a step"):
            keras.optimizers.SGD().apply(model.get_weights(), model.trainable_weights)
        with pytest.raises(ValueError, match="`DynamicEmbedding` is unsupported"):
            tfdist_ext.layers.DynamicEmbedding(16, 4).build()
    monkeypatch.setattr(type(strategy.extended), "num_hosts", 2)
    with pytest.raises(ValueError, match="one TPU host.*match_single_device=False.*--no-match-single-device"):
        strategy_on(4)


@pytest.mark.full
def test_without_match_single_device_the_step_is_tensorflows():
    case = dataclasses.replace(
        CASES["clipping"], model=cases.dense(layers.BatchNormalization, kind=cases.HandMean)
    )
    data = tf.data.Dataset.from_tensor_slices(case.data).batch(8, drop_remainder=True)
    stock = fit(case, tf.distribute.TPUStrategy(emulator.resolver(4)), data)
    ours = fit(case, strategy_on(4, match_single_device=False), data)
    np.testing.assert_equal(ours.get_weights(), stock.get_weights())


def test_the_exact_step_uses_the_bridge_that_the_emulator_runs():
    tf.config.experimental.disable_mlir_bridge()
    strategy_on(4)
    assert context.context().config.experimental.enable_mlir_bridge


def _step_of_a_loop(loss_of, wrap, strategy, is_dynamic=False):
    """Returns the weights after one step of a custom loop."""
    model = Case().build(strategy)
    strategy = strategy or tf.distribute.get_strategy()

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = loss_of(tf.square(model(x) - y)[:, 0], model)
        model.optimizer.apply(tape.gradient(loss, model.trainable_weights), model.trainable_weights)

    with strategy.scope():
        model.optimizer.build(model.trainable_weights)
    dataset = tf.data.Dataset.from_tensor_slices((ROWS, LABELS)).batch(8, drop_remainder=not is_dynamic)
    batches = strategy.experimental_distribute_dataset(dataset)
    run = tf.function(lambda batch: strategy.run(wrap(step), batch))
    if is_dynamic:
        run.get_concrete_function(batches.element_spec)
    else:
        run(next(iter(batches)))
    return model.get_weights()


def _normalized_step(strategy):
    with strategy.scope():
        layers = [
            keras.layers.Dense(2, kernel_initializer=keras.initializers.GlorotUniform(1)),
            keras.layers.BatchNormalization(),
        ]
        model, optimizer = keras.Sequential([keras.Input(ROWS.shape[1:]), *layers]), keras.optimizers.SGD(0.1)
        optimizer.build(model.trainable_weights)

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(tf.square(model(x, training=True) - y))
        optimizer.apply(tape.gradient(loss, model.trainable_weights), model.trainable_weights)

    dataset = tf.data.Dataset.from_tensor_slices((ROWS, LABELS)).batch(8, drop_remainder=True)
    tf.function(lambda batch: strategy.run(step, batch))(
        next(iter(strategy.experimental_distribute_dataset(dataset)))
    )
    return np.concatenate(list(map(np.ravel, model.get_weights())))


@pytest.mark.full
def test_a_custom_loop_normalizes_over_all_cores():
    expected = _normalized_step(tf.distribute.get_strategy())
    # The variance of 8 float32 numbers as a difference of means, which loses a few bits.
    np.testing.assert_allclose(_normalized_step(strategy_on(4)), expected, rtol=0, atol=1e-5)


def _penalty(model):
    return tf.nn.l2_loss(model.trainable_weights[0])


def _masked(losses, _):
    predictions = tf.tile(losses[:, None, None], [1, 3, 1])
    predictions._keras_mask = losses[:, None] > [0.0, 0.3, 1.0]
    return keras.losses.MeanAbsoluteError()(tf.zeros_like(predictions), predictions)


LOOPS = {
    "mean": (lambda losses, _: tf.reduce_mean(losses), f"averages its own examples {HERE}"),
    "penalty": (
        lambda losses, model: tf.nn.compute_average_loss(losses) + _penalty(model),
        f"adds a regularization term to its loss {HERE}",
    ),
    "average": (
        lambda losses, model: (
            tf.nn.compute_average_loss(losses) + tf.nn.scale_regularization_loss(_penalty(model))
        ),
        None,
    ),
    "divided": (
        lambda losses, _: tf.reduce_mean(losses) / tf.distribute.get_strategy().num_replicas_in_sync,
        None,
    ),
    "sum": (lambda losses, _: tf.reduce_sum(losses) / 8, None),
    "count": (
        lambda losses, _: tf.reduce_sum(losses) / tfdist_ext.batch.global_sum(tf.ones_like(losses)),
        None,
    ),
    "keras": (lambda losses, _: keras.losses.MeanAbsoluteError()(losses[:, None], 2 * losses[:, None]), None),
    "masked": (_masked, None),
    "weighted": (
        lambda losses, _: keras.losses.MeanAbsoluteError("mean_with_sample_weight")(
            losses[:, None], 2 * losses[:, None], tf.stop_gradient(losses)
        ),
        None,
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("wrap", [lambda step: step, tf.function], ids=["python", "function"])
@pytest.mark.parametrize("name", LOOPS)
def test_a_custom_loop_equals_one_device_or_raises(name, wrap):
    loss_of, message = LOOPS[name]
    if message:
        with pytest.raises(ValueError, match=message):
            _step_of_a_loop(loss_of, wrap, strategy_on(4))
        _step_of_a_loop(loss_of, wrap, strategy_on(4, match_single_device=False))
        return
    for actual, expected in zip(
        *(_step_of_a_loop(loss_of, wrap, one) for one in (strategy_on(4), None)), strict=True
    ):
        # Values of at most 1, after one update whose float32 sums are in another order.
        np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.full
@pytest.mark.parametrize("name", ["average", "divided", "keras", "sum", "count", "masked"])
def test_a_loop_that_weights_cores_equally_rejects_unequal_parts(name, monkeypatch):
    # The emulator cannot compile dynamic shapes, so the step is only traced, and the host's check runs on its own.
    checked, check, strategy = [], custom_loops.check_equal_parts, strategy_on(4)
    monkeypatch.setattr(custom_loops, "_needs_equal_parts", set())
    monkeypatch.setattr(custom_loops, "check_equal_parts", checked.append)
    _step_of_a_loop(LOOPS[name][0], lambda step: step, strategy, is_dynamic=True)
    assert bool(checked) == (name in ("average", "divided", "keras"))

    @tf.function
    def check_sizes(sizes):
        parts = (tf.ones([size]) for size in tf.unstack(sizes))
        check(strategy.experimental_distribute_values_from_function(lambda _: next(parts)))

    check_sizes(tf.constant([2, 2, 2, 2]))
    with pytest.raises(tf.errors.InvalidArgumentError, match="different numbers of examples.*drop_remainder"):
        check_sizes(tf.constant([2, 2, 2, 1]))


@pytest.mark.full
@pytest.mark.parametrize("wrap", [lambda step: step, tf.function], ids=["python", "function"])
def test_each_core_of_a_custom_loop_has_its_own_random_numbers(wrap, monkeypatch):
    warnings, strategy = warnings_of(monkeypatch), strategy_on(4)
    with strategy.scope():
        noise = layers.GaussianNoise(1.0, seed=1)
    step = wrap(lambda: noise(tf.zeros([3]), training=True))
    run = tf.function(lambda: strategy.run(step))
    numbers = np.array([run().values for _ in range(2)])
    assert np.unique(numbers).size == 2 * 4 * 3 and not warnings


class Tables(layers.Layer):
    """Holds TPU embeddings, as `DistributedEmbedding` of keras-rs does on SparseCores."""

    def __init__(self):
        super().__init__(name="items")
        self.tables = object.__new__(tf.tpu.experimental.embedding.TPUEmbeddingV2)

    def call(self, x):
        return x


def test_tables_on_sparsecores_are_not_trained():
    with pytest.raises(
        tfdist_ext.TPUStepError, match="`items` updates tables on SparseCores.*default_device"
    ):
        fit(Case(cases.dense(Tables)), strategy_on(4))


class OneFeature(keras.Model):
    def __init__(self, uses=lambda features: features["x"]):
        super().__init__()
        self.uses, self.inner = uses, cases.dense()()

    def call(self, features):
        return self.inner(self.uses(features))


class WithFeatures(Case):
    def dataset(self):
        # Keras takes the batch size from the first feature.
        features = {"a": ROWS[:, 0].astype(str), "x": ROWS, "z": tf.RaggedTensor.from_tensor(ROWS)}
        return tf.data.Dataset.from_tensor_slices((features, LABELS)).batch(cases.BATCH)


@pytest.mark.full
@pytest.mark.parametrize("steps", [1, 3])
def test_features_that_the_step_ignores_need_not_be_dense_numbers(steps):
    case = WithFeatures(OneFeature, options=lambda: {"steps_per_execution": steps})
    results = []
    for strategy in (strategy_on(4), None):
        model = case.build(strategy)
        model.jit_compile = False  # XLA has no strings.
        loss = model.fit(case.dataset(), verbose=0, shuffle=False).history["loss"]
        predictions = model.predict(case.dataset(), verbose=0)
        results.append([*model.get_weights(), loss, model.evaluate(case.dataset(), verbose=0), predictions])
    for actual, expected in zip(*results, strict=True):
        # Values of at most 1, after four updates whose float32 sums are in another order.
        np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.full
@pytest.mark.parametrize("method", ["fit", "predict"])
@pytest.mark.parametrize(
    ("uses", "message"),
    [
        (lambda f: f["x"] + tf.strings.to_number(f["a"])[:, None], "has strings"),
        (lambda f: f["x"] + tf.cast(f["a"] == "", tf.float32)[:, None], "has strings"),
        (lambda f: f["z"].to_tensor(shape=[None, 4]), "has a `RaggedTensor`"),
    ],
    ids=["parsed", "compared", "ragged"],
)
def test_a_feature_that_stays_on_the_host_cannot_be_used(uses, message, method):
    case = WithFeatures(lambda: OneFeature(uses))
    with pytest.raises(tfdist_ext.TPUStepError, match=message):
        getattr(case.build(strategy_on(4)), method)(case.dataset(), verbose=0)


@pytest.mark.full
def test_only_a_regular_batch_that_every_core_repeats_gets_a_warning(monkeypatch):
    warnings, model = warnings_of(monkeypatch), CASES["hand_mean"].build(strategy_on(4))
    model.fit(ROWS, LABELS, batch_size=8, verbose=0)
    assert not warnings
    model.fit(ROWS, LABELS, batch_size=10, verbose=0)
    (warning,) = warnings
    assert "10 examples do not divide among 4 cores" in warning


@pytest.mark.parametrize("match_single_device", [True, False])
def test_a_callback_reads_scalar_variables_as_python_numbers(match_single_device):
    with tfdist_ext.TPUStrategy(emulator.resolver(4), match_single_device=match_single_device).scope():
        optimizer, mean = keras.optimizers.SGD(0.5), keras.metrics.Mean()
    optimizer.iterations.assign(3)
    assert (int(optimizer.iterations), float(optimizer.learning_rate), float(mean.total)) == (3, 0.5, 0.0)
