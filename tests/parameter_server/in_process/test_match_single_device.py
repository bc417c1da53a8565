"""A step on parameter servers equals one device where an update stands for one batch or one round."""

import contextlib
import functools

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops

import tfdist_ext
from tests.parameter_server.in_process import models
from tests.parameter_server.in_process.stale_state_programs import LAYERS, Stateful, average
from tests.support import random_programs
from tests.support.one_device import in_written_order
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored import test_stateful_draws as draws
from tests.synchronous.multi_worker.agreement import logged

pytestmark = [pytest.mark.processes, pytest.mark.full]


def compared(cluster, make, data, policy, infers=False, **options):
    """Returns the largest distance from one device, whose batches are the rounds, and the warnings."""

    def run(strategy, size):
        models.in_double_precision()
        with oracle.scope_of(strategy):
            model = make()
        with contextlib.nullcontext() if strategy else in_written_order():
            model.fit(oracle.batched(data, size), epochs=2, shuffle=False, verbose=0)
            rest = oracle.batched(data, 4)
            later = [model.evaluate(rest, verbose=0)] if infers else []
            if (
                infers and model.steps_per_execution == 1
            ):  # Otherwise it draws other numbers; see the limitations.
                later.append(model.predict(rest, verbose=0))
        return np.concatenate(list(map(np.ravel, [*model.get_weights(), *later])))

    with logged() as lines:
        actual = run(models.strategy(cluster, policy, **options), 4)
    expected = run(None, 4 * cluster[0] if policy == "synchronous" else 4)
    return float(np.abs(actual - expected).max()), "\n".join(lines)


def assert_exact(result, is_parallel=True):
    distance, warnings = result
    assert distance <= oracle.TOLERANCE
    assert ("not data-parallel" not in warnings) == is_parallel, warnings
    assert warnings.count("(to match") == warnings.count("each update combines"), warnings


# Repeated IDs.

OPTIMIZERS = {
    "adam": lambda: keras.optimizers.Adam(0.05),
    "adagrad": lambda: keras.optimizers.Adagrad(0.1),
    "clipnorm": lambda: keras.optimizers.SGD(0.1, clipnorm=0.05),
    "global_clipnorm": lambda: keras.optimizers.Adam(0.05, global_clipnorm=0.05),
    "scaled": lambda: keras.optimizers.LossScaleOptimizer(keras.optimizers.RMSprop(0.01), initial_scale=4.0),
}


class Positions(layers.Layer):
    def __init__(self, num_rows):
        super().__init__()
        self.table = layers.Embedding(num_rows, 4)

    def build(self, shape):
        self.table.build(None)

    def call(self, x):
        return x + self.table(tf.range(tf.shape(x)[1]) // 2)


def with_tables(optimizer="adam", **options):
    """The tables of 9,000 rows are fetched by rows."""
    ids = keras.Input((3,), dtype="int64")
    large = layers.Embedding(9000, 4)
    rows = Positions(9000)(Positions(2)(layers.Embedding(5, 4)(ids) + large(ids)))
    rows = layers.Concatenate()([rows, large(layers.Identity()(ids))])
    model = keras.Model(ids, layers.Dense(1)(layers.Flatten()(layers.Activation("tanh")(rows))))
    model.compile(OPTIMIZERS[optimizer](), "mse", **options)
    return model


def clicks(count=22):
    generator = np.random.default_rng(0)
    return generator.integers(0, 5, (count, 3)), generator.normal(size=(count, 1))


def trained_tables(cluster, policy, optimizer="adam", compiled=(), **options):
    return compared(cluster, lambda: with_tables(optimizer, **dict(compiled)), clicks(), policy, **options)


@pytest.mark.parametrize(
    ("policy", "optimizer", "compiled"),
    [
        *(("synchronous", name, {}) for name in OPTIMIZERS),
        ("synchronous", "adagrad", {"steps_per_execution": 2}),
        ("synchronous", "adam", {"jit_compile": True}),
        ("bounded 0", "adam", {}),
        ("bounded 0", "adagrad", {"steps_per_execution": 2}),
    ],
)
def test_repeated_ids(chief, policy, optimizer, compiled):
    assert_exact(chief(trained_tables, policy=policy, optimizer=optimizer, compiled=compiled))


def test_repeated_ids_are_summed_on_request(chief):
    distance, warnings = chief(trained_tables, policy="bounded 0", match_single_device=False)
    assert distance > 1e-3 and "repeated embedding IDs" in warnings


def scheduled_tables(cluster, policy):
    """Returns the distance from one device after one update of a custom loop."""
    placed, results = models.strategy(cluster, policy), []
    ids, targets = clicks(8 if policy == "synchronous" else 4)
    for strategy in (placed, None):
        models.in_double_precision()
        with oracle.scope_of(strategy):
            model = with_tables("adagrad")
            model.optimizer.build(model.trainable_variables)

        def step(batches, model=model):
            x, y = next(batches)
            with tf.GradientTape() as tape:
                loss = ops.mean((model(x) - y) ** 2)
            model.optimizer.apply(tape.gradient(loss, model.trainable_variables))

        if strategy is None:
            step(iter([(tf.constant(ids), targets)]))
        else:
            coordinator = tfdist_ext.ClusterCoordinator(strategy)
            data = strategy.experimental_distribute_dataset(oracle.batched((ids, targets), 4))
            coordinator.schedule(step, (iter(coordinator.create_per_worker_dataset(data)),))
            coordinator.join()
        results.append(np.concatenate(list(map(np.ravel, model.get_weights()))))
    return float(np.abs(np.subtract(*results)).max())


@pytest.mark.parametrize("policy", ["synchronous", "asynchronous"])
def test_repeated_ids_in_a_custom_loop(chief, policy):
    assert chief(scheduled_tables, policy=policy) <= oracle.TOLERANCE


# Layers that combine the examples of a round.


def around(layer, **options):
    x = keras.Input((3,))
    model = keras.Model(x, layers.Dense(1)(layers.Dropout(0.3)(layer(layers.Dense(3, "tanh")(x)))))
    model.compile(keras.optimizers.SGD(0.1), "mse", **options)
    return model


class InferenceMode(layers.Layer):
    def build(self, shape):
        self.inner = layers.BatchNormalization()
        self.inner.build(shape)

    def call(self, x):
        return self.inner(x, training=False)


def remember(x, state):
    state.assign(0.5 * state + ops.tanh(x[:2] - state))


STATES = {
    "normalized": layers.BatchNormalization,
    "frozen": lambda: layers.BatchNormalization(trainable=False),
    "inference mode": InferenceMode,
    "per example": lambda: Stateful(remember, [(2, 3)]),
    "undetermined": lambda: LAYERS["undetermined"]()[0],
    "assigns in predict": lambda: Stateful(average, always=True),
}


def trained_state(cluster, name, policy="synchronous", steps=1, **options):
    def make():
        return around(STATES[name](), steps_per_execution=steps)

    return compared(cluster, make, oracle.regression_data(22), policy, **options)


@pytest.mark.parametrize("steps", [1, 3])
def test_batch_normalization_covers_the_round(chief, steps):
    result = chief(trained_state, name="normalized", steps=steps)
    assert_exact(result, is_parallel=False)
    assert "MultiWorkerMirroredStrategy" in result[1] and "match_single_device=False" in result[1]


@pytest.mark.parametrize("name", ["frozen", "inference mode"])
def test_batch_normalization_without_statistics_is_data_parallel(chief, name):
    assert_exact(chief(trained_state, name=name))


def test_batch_normalization_covers_one_push_on_request(chief):
    distance, warnings = chief(trained_state, name="normalized", match_single_device=False)
    assert distance > 1e-3 and "statistics of each worker" in warnings and "not data-parallel" not in warnings


def test_state_per_example(chief):
    assert_exact(chief(trained_state, name="per example"), is_parallel=False)


def test_predict_keeps_its_assignments(chief):
    assert_exact(chief(trained_state, name="assigns in predict", policy="bounded 0", infers=True))


def trained_text(cluster):
    def make():
        text = keras.Input((), dtype="string")
        rows = layers.Embedding(5, 2)(layers.TextVectorization(vocabulary=list("abc"))(text))
        model = keras.Model(text, layers.Dense(1)(layers.GlobalAveragePooling1D()(rows)))
        model.compile(keras.optimizers.SGD(0.1), "mse")
        return model

    texts = [" ".join("abcabcab"[: 1 + index % 8]) for index in range(14)]
    return compared(cluster, make, (texts, oracle.regression_data(14)[1]), "synchronous")


def test_text_is_padded_to_the_longest_example_of_the_round(chief):
    assert_exact(chief(trained_text), is_parallel=False)


def error_of(cluster, name):
    class Opaque(layers.Layer):
        def call(self, x):
            return tf.ensure_shape(tf.py_function(lambda one: one, [x], x.dtype), x.shape)

        def compute_output_shape(self, shape):
            return shape

    models.in_double_precision()
    data = oracle.batched(oracle.regression_data(16), 4)
    with models.strategy(cluster, tfdist_ext.Synchronous(max_staleness=int(name != "shapes"))).scope():
        if name == "shapes":
            parts = [layers.BatchNormalization(), layers.GlobalAveragePooling1D()]
            model = keras.Sequential([keras.Input((None, 1)), *parts])
            model.compile("sgd", "mse")
            data = tf.data.Dataset.range(1, 3).map(lambda n: (tf.ones([4, n, 1]), tf.ones([4, 1])))
        else:
            model = around(Opaque() if name == "opaque" else layers.BatchNormalization(synchronized=True))
    with pytest.raises((ValueError, NotImplementedError)) as error:
        model.fit(data, shuffle=False, verbose=0)
    return str(error.value)


@pytest.mark.parametrize(
    ("name", "remedy"),
    [("shapes", "Pad them"), ("opaque", "batch.reduction"), ("collective", "max_staleness=0")],
)
def test_rounds_that_cannot_be_exact_raise(chief, name, remedy):
    assert remedy in chief(error_of, name=name)


def merged_with_collectives(cluster):
    def make():
        return around(layers.BatchNormalization(synchronized=True))

    return compared(cluster, make, oracle.regression_data(8), "merged 4")[1]


def test_pushes_with_collectives_are_not_merged(chief):
    assert "are applied one at a time" in chief(merged_with_collectives)


def test_an_assignment_that_cannot_be_repeated_runs_serially(chief):
    distance, warnings = chief(trained_state, name="undetermined", policy="asynchronous")
    assert distance <= oracle.TOLERANCE and "runs serially" in warnings


# Random numbers.


def trained_draws(cluster, name, policy):
    if name == "generator":
        return compared(
            cluster,
            lambda: around(draws.WithGenerator(draws.from_generator)),
            oracle.regression_data(22),
            policy,
            True,
        )
    branches, options = draws.CASES[name]
    make = functools.partial(random_programs.model_of, branches or ["dropout"], **options)
    models.in_double_precision()
    return compared(cluster, make, random_programs.examples(22), policy, infers=True)


@pytest.mark.parametrize("policy", ["synchronous", "bounded 0"])
@pytest.mark.parametrize(
    "name", ["normal", "samplers", "layouts", "mixup", "several steps", "loss", "map", "poisson", "generator"]
)
def test_stateful_draws(chief, name, policy):
    result = chief(trained_draws, name=name, policy=policy)
    is_serial = name in ("layouts", "map", "poisson") or (
        policy == "synchronous" and name in ("mixup", "generator")
    )
    assert_exact(result, is_parallel=not is_serial)


class NoisyMean(keras.metrics.Mean):
    def __init__(self):
        super().__init__()
        self.seeds = keras.random.SeedGenerator(3)

    def update_state(self, y_true, y_pred, sample_weight=None):
        super().update_state(y_pred * keras.random.uniform(ops.shape(y_pred), seed=self.seeds))


def evaluated_with_noise(cluster):
    def make():
        table = tfdist_ext.layers.ShardedEmbedding(5, 2, num_shards=2)
        model = keras.Sequential([keras.Input((3,), dtype="int64"), table, layers.Flatten(), layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.1), "mse", metrics=[NoisyMean()])
        return model

    return compared(cluster, make, clicks(), "bounded 0", infers=True)


def test_a_metric_that_draws_is_evaluated_in_order_beside_a_sharded_table(chief):
    assert_exact(chief(evaluated_with_noise))


def noise_of_steps(cluster, policy, sampler, **options):
    """Returns the sum of the numbers that each batch has drawn."""
    models.in_double_precision()
    seeds = {}

    def record(x, sums):
        size = tf.shape(x)
        noise = tf.random.uniform(size) if sampler == "tf" else keras.random.uniform(size, seed=seeds["own"])
        sums.assign_add(
            tf.one_hot(tf.cast(x[0, 0], tf.int32), 8, dtype=x.dtype) * tf.cast(noise[0, 0], x.dtype)
        )

    with models.strategy(cluster, policy, **options).scope():
        layer = Stateful(record, [(8,)])
        layer.seeds = seeds["own"] = keras.random.SeedGenerator(1)
        model = keras.Sequential([keras.Input((1,)), layer, layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.0), "mse")
    x = np.arange(8.0)[:, None]
    model.fit(oracle.batched((x, x), 1), shuffle=False, verbose=0)
    return layer.state[0].numpy().tolist()


def test_asynchronous_workers_with_one_seed_draw_different_numbers(chief):
    assert len(set(chief(noise_of_steps, policy="asynchronous", sampler="tf"))) > 6


def test_the_batches_of_one_push_draw_different_numbers(chief):
    assert len(set(chief(noise_of_steps, policy="asynchronous", sampler="keras", push_every_steps=4))) > 4


def with_numpy_draws(cluster, policy):
    models.in_double_precision()
    with models.strategy(cluster, policy).scope():
        model = random_programs.model_of([lambda x, _: x + np.random.normal()])
    with pytest.raises(ValueError, match="draws random numbers in Python or NumPy"):
        model.fit(*random_programs.examples(8), batch_size=4, verbose=0)


@pytest.mark.parametrize("policy", ["synchronous", "bounded 0"])
def test_seeded_draws_in_numpy_raise(chief, policy):
    chief(with_numpy_draws, policy=policy)
