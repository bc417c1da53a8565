"""Stateful `tf.random` operations and `tf.random.Generator` give replicas the numbers of one device."""

import functools
import random
import shutil

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support import random_programs as programs
from tests.support.random_programs import as_float, size
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.usefixtures("float64")


def normal(x, _=None, **options):
    return x + tf.random.normal(tf.shape(x), dtype=x.dtype, **options)


class WithGenerator(keras.layers.Layer):
    def __init__(self, function):
        super().__init__()
        self.function, self.generator = function, tf.random.Generator.from_seed(5)

    def call(self, x):
        return self.function(x, self.generator)

    def compute_output_shape(self, shape):
        return shape


SAMPLERS = [
    normal,
    functools.partial(normal, seed=3),
    lambda x, _: x + as_float(tf.random.uniform(tf.shape(x))),
    lambda x, _: x + tf.random.truncated_normal(tf.shape(x), dtype=x.dtype),
    lambda x, _: x * as_float(tf.random.uniform((size(x), 1, 1), 0, 3, tf.int32)),
    lambda x, _: x * as_float(tf.random.categorical(x[:, 0], 5))[:, None] / 4,
    lambda x, _: x * tf.random.gamma((size(x), 3), [1.0, 2.0, 0.5, 1.0, 1.5], dtype=x.dtype),
    lambda x, _: tf.nn.dropout(x, 0.3),
    lambda x, _: x * tf.random.shuffle(as_float(tf.range(5)) / 4),
    lambda x, _: tf.image.random_brightness(tf.image.random_flip_left_right(x[..., None]), 0.5)[..., 0],
]
LAYOUTS = [
    lambda x, _: tf.transpose(normal(tf.transpose(x, [1, 0, 2])), [1, 0, 2]),
    lambda x, _: programs.two_views(x, normal),
    lambda x, _: tf.cond(tf.random.uniform([]) > 0.4, lambda: normal(x), lambda: x),
    lambda x, _: tf.while_loop(lambda i, _: i < 2, lambda i, y: (i + 1, normal(y)), (0, x))[1],
    lambda x, _: tf.function(normal, autograph=False)(x),
]
# Parallel iterations would take their numbers in any order, also on one device.
MAPPED = [lambda x, _: tf.map_fn(normal, x, parallel_iterations=1)]
SERIAL = {
    "map": MAPPED,
    "function called twice": [lambda x, _: (lambda f: f(f(x)))(tf.function(normal, autograph=False))],
    "poisson": [normal, lambda x, _: x * tf.random.poisson(tf.shape(x), 1.0, dtype=x.dtype)],
    "vectorized": [lambda x, _: tf.vectorized_map(normal, x), normal],
}
CASES = {
    "normal": ([normal], {}),
    "samplers": (SAMPLERS, {}),
    "layouts": (LAYOUTS, {}),
    "eager": ([*SAMPLERS, *LAYOUTS[:-1]], {"run_eagerly": True}),
    "mixup": ([lambda x, _: normal(x) + tf.gather(x, tf.random.shuffle(tf.range(size(x))))], {}),
    "several steps": (SAMPLERS[:2], {"steps_per_execution": 2}),
    "loss": ([], {"loss": lambda y_true, y_pred: (normal(y_pred) - y_true) ** 2}),
    "eager numpy": (
        [lambda x, _: x * random.random() + np.random.normal(size=x.shape)],
        {"run_eagerly": True},
    ),
    **{name: (branches, {}) for name, branches in SERIAL.items()},
}


def batches():
    # The last batch is partial, and leaves one of three replicas empty.
    return oracle.batched(programs.examples(16), 7)


@pytest.mark.parametrize("name", short(["normal"], CASES))
def test_training_equals_one_device(name, caplog):
    branches, options = CASES[name]
    make = functools.partial(programs.model_of, branches or ["dropout"], **options)
    expected, actual = (oracle.train(strategy, make, batches()) for strategy in (None, oracle.mirrored(3)))
    oracle.assert_same_run(actual, expected)
    assert "differ from one process" not in caplog.text
    assert ("not data-parallel" in caplog.text) == (name in (*SERIAL, "eager numpy"))


def from_generator(x, generator):
    x += generator.normal(tf.shape(x), dtype=x.dtype) * generator.uniform([], dtype=x.dtype)
    generator.skip(3)
    x += tf.random.stateless_uniform(tf.shape(x), generator.make_seeds(1)[:, 0], dtype=x.dtype)
    return x * as_float(generator.uniform((size(x), 1), 1, 3, tf.int64))


def with_binomial(x, generator):
    x += generator.normal(tf.shape(x), dtype=x.dtype)
    x *= as_float(generator.binomial(tf.shape(x), 2.0, 0.5))
    return x + generator.normal(tf.shape(x), dtype=x.dtype)


def from_global_generator(x, _):
    return x + tf.random.get_global_generator().normal(tf.shape(x), dtype=x.dtype)


@pytest.mark.full
@pytest.mark.parametrize(
    ("function", "replicas", "is_eager"),
    [
        (from_generator, 3, False),
        (from_generator, 2, True),
        (from_generator, 1, False),
        (with_binomial, 2, False),
        (from_global_generator, 2, False),
        (normal, 1, False),
    ],
)
def test_generators_and_one_replica_equal_one_device(function, replicas, is_eager, monkeypatch):
    def make():
        model = keras.Sequential([keras.Input((3,)), WithGenerator(function), keras.layers.Dense(1)])
        model.compile("sgd", "mse", run_eagerly=is_eager)
        return model

    def run(strategy):
        shared = tf.random.Generator.from_seed(4)
        monkeypatch.setattr(tf.random, "get_global_generator", lambda: shared)
        result = oracle.train(strategy, make, oracle.batched(oracle.regression_data(16), 7))
        return result, [one.state.numpy() for one in (shared, result["model"].layers[0].generator)]

    (expected, states), (actual, own_states) = run(None), run(oracle.mirrored(replicas))
    oracle.assert_same_run(actual, expected)
    np.testing.assert_array_equal(own_states, states)


class Gan(keras.Model):
    def __init__(self):
        super().__init__()
        self.generator, self.critic = (
            keras.Sequential([keras.Input((3,)), keras.layers.Dense(units, "tanh")]) for units in (3, 1)
        )
        self.second, self.tracker = keras.optimizers.SGD(0.1), keras.metrics.Mean("critic")
        self.second.build(self.critic.trainable_weights)
        self.compile(keras.optimizers.SGD(0.1))

    def train_step(self, real):
        fake = self.generator(tf.random.normal(tf.shape(real), dtype=real.dtype))
        labels = tf.concat([tf.ones((size(real), 1), real.dtype), tf.zeros((size(real), 1), real.dtype)], 0)
        labels += 0.05 * tf.random.uniform(tf.shape(labels), dtype=real.dtype)
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((self.critic(tf.concat([fake, real], 0)) - labels) ** 2)
        self.second.apply(tape.gradient(loss, self.critic.trainable_weights), self.critic.trainable_weights)
        self.tracker.update_state(loss)
        with tf.GradientTape() as tape:
            fake = self.generator(tf.random.normal(tf.shape(real), dtype=real.dtype))
            loss = tf.reduce_mean(self.critic(fake) ** 2)
        weights = self.generator.trainable_weights
        self.optimizer.apply(tape.gradient(loss, weights), weights)
        return {"critic": self.tracker.result()}


@pytest.mark.full
def test_a_gan_equals_one_device(caplog):
    data = oracle.batched(oracle.regression_data(16)[0], 7)
    expected, actual = (oracle.train(one, Gan, data, evaluates=False) for one in (None, oracle.mirrored(2)))
    oracle.assert_same_run(actual, expected)
    assert "not data-parallel" not in caplog.text


def noise_model(strategy, function=normal, **options):
    with oracle.scope_of(strategy):
        model = keras.Sequential([keras.Input((None, 2)), programs.Noisy(function), keras.layers.Dense(1)])
        model.compile("sgd", "mse", **options)
    return model


@pytest.mark.full
def test_shapes_seeds_and_compile_select_the_kernels_of_one_device():
    shapes = [(4, 3), (4, 5), (4, 3), (3, 3), (4, 2), (2, 5), (4, 3)]
    data = [(np.ones((*shape, 2)), np.ones((*shape, 1))) for shape in shapes]
    spec = tf.TensorSpec([None, None, 2], "float64"), tf.TensorSpec([None, None, 1], "float64")
    dataset = tf.data.Dataset.from_generator(lambda: iter(data), output_signature=spec)

    def run(strategy):
        keras.utils.set_random_seed(3)
        model, results = noise_model(strategy), []
        for change in (lambda: tf.random.set_seed(3), lambda: model.compile("sgd", "mse"), list):
            results += model.fit(dataset, verbose=0, shuffle=False).history["loss"]
            results += [model.train_on_batch(*data[0]), model.evaluate(*data[1], batch_size=3, verbose=0)]
            results += list(model.predict(np.ones((7, 1, 2)), batch_size=3, verbose=0).ravel())
            change()
        return results

    np.testing.assert_allclose(run(oracle.mirrored(2)), run(None), rtol=0, atol=oracle.TOLERANCE)


@pytest.mark.full
@pytest.mark.parametrize(
    ("function", "seed", "is_compiled"), [(normal, None, False), (normal, 1, True), (MAPPED[0], None, False)]
)
def test_numbers_that_one_device_does_not_reproduce_are_all_different(function, seed, is_compiled, caplog):
    tf.random.set_seed(seed)
    model = noise_model(oracle.mirrored(2), function, jit_compile=is_compiled)
    noise = np.stack([model.predict(np.zeros((11, 3, 2)), batch_size=4, verbose=0) for _ in range(2)])
    assert np.unique(noise).size == noise.size
    assert "not data-parallel" not in caplog.text


@pytest.mark.full
def test_python_numbers_in_a_trace_are_one_constant_or_an_error():
    def noise_with(seed):
        tf.random.set_seed(seed)
        model = noise_model(oracle.mirrored(2), lambda x, _: x + np.random.normal())
        return model.predict(np.zeros((4, 1, 2)), verbose=0)

    assert np.ptp(noise_with(None)) < oracle.TOLERANCE
    with pytest.raises(ValueError, match=r"NumPy at .*test_stateful_draws.py:\d+.*run_eagerly=True"):
        noise_with(1)


OWN = np.random.default_rng()


def own_noise(shape):
    return OWN.normal(size=shape)


class WithOwnGenerators(keras.layers.Layer):
    def __init__(self):
        super().__init__()
        self.python, self.legacy = random.Random(1), np.random.RandomState(2)
        OWN.bit_generator.state = np.random.default_rng(3).bit_generator.state

    def factor(self):
        return self.python.random() + self.legacy.uniform()

    def call(self, x):
        return x * self.factor() + own_noise(x.shape)

    def compute_output_shape(self, shape):
        return shape


@pytest.mark.full
def test_a_layers_own_generators_equal_one_device_or_raise():
    def run(strategy, is_eager):
        def make():
            model = keras.Sequential([keras.Input((3,)), WithOwnGenerators(), keras.layers.Dense(1)])
            model.compile("sgd", "mse", run_eagerly=is_eager)
            return model

        return oracle.train(strategy, make, oracle.batched(oracle.regression_data(14), 7))

    oracle.assert_same_run(run(oracle.mirrored(2), True), run(None, True))
    with pytest.raises(ValueError, match=r"NumPy at .*test_stateful_draws.py:\d+.*run_eagerly=True"):
        run(oracle.mirrored(2), False)


class Interrupt(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        if int(self.model.optimizer.iterations) == 4:
            raise InterruptedError


@pytest.mark.full
@pytest.mark.parametrize(("seed", "replicas"), [(1, 3), (None, 2), (1, 1)])
def test_a_resumed_run_continues_the_numbers(tmp_path, seed, replicas):
    def fit(directory, count, *callbacks):
        keras.utils.set_random_seed(1)
        tf.random.set_seed(seed)
        with oracle.mirrored(count).scope():
            model = programs.model_of([normal])
        state = TrainingState(model)
        manager = TrainingCheckpointManager(state, directory, save=EverySteps(2))
        options = {"validation_data": batches(), "epochs": 3, "verbose": 0, "shuffle": False}
        try:
            history = model.fit(
                batches(), callbacks=[manager.keras_callback(), *callbacks], **options
            ).history
        finally:
            manager.wait()
        return [history["val_loss"][-1], *model.get_weights()[-2].ravel()]

    with pytest.raises(InterruptedError):
        fit(tmp_path / "resumed", 2, Interrupt())
    # Without a seed, only the checkpoint determines the numbers.
    if seed is None:
        shutil.copytree(tmp_path / "resumed", tmp_path / "other", ignore=shutil.ignore_patterns(".*"))
    actual, expected = fit(tmp_path / "resumed", replicas), fit(tmp_path / "other", 2)
    np.testing.assert_allclose(actual, expected, rtol=0, atol=oracle.TOLERANCE)
