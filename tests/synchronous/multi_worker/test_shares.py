"""Any sequence of shares gives the result of one device, and shares follow the times that the workers report."""

import contextlib
import itertools
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import assert_identical, logged, make_strategy
from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext._src.synchronous.pacing.balancer import Balancer
from tfdist_ext._src.synchronous.pacing.pacing import Pace
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
NUM_WORKERS, BATCH = 3, 12
X, Y = oracle.regression_data(rows=5 * BATCH + 2)


def examples():
    return tf.data.Dataset.from_tensor_slices((X, Y))


def augment(x, y):
    return x + tf.random.normal([3], stddev=0.1, dtype=tf.float64, seed=3), y


def bend(x, y):
    return tf.sin(x), y


def generated():
    source = examples().batch(BATCH)
    return tf.data.Dataset.from_generator(source.as_numpy_iterator, output_signature=source.element_spec)


class Batches(keras.utils.PyDataset):
    def __len__(self):
        return -(-len(X) // BATCH)

    def __getitem__(self, index):
        return X[index * BATCH : (index + 1) * BATCH], Y[index * BATCH : (index + 1) * BATCH]


class ShardedBatches(Batches):
    shard_across_workers = True


INPUTS = {
    "arrays": lambda: {"x": X, "y": Y, "batch_size": BATCH},
    "preprocessed": lambda: {"x": examples().shuffle(32, seed=1).map(augment).batch(BATCH).prefetch(3)},
    "map of batches": lambda: {"x": examples().batch(BATCH).map(bend, tf.data.AUTOTUNE)},
    "static": lambda: {"x": examples().batch(BATCH, drop_remainder=True)},
    "unknown length": lambda: {"x": examples().filter(lambda x, y: x[0] > -9).map(bend).batch(BATCH)},
    "generator": lambda: {"x": generated()},
    "py_dataset": lambda: {"x": Batches()},
    "sharded py_dataset": lambda: {"x": ShardedBatches()},
}


class Bend(keras.layers.Layer):
    def call(self, x):
        return keras.ops.sin(x)


class StaticReshape(keras.layers.Layer):
    def call(self, x):
        return tf.reshape(x, [x.shape[0], -1])

    def compute_output_shape(self, shape):
        return shape


class Centered(keras.layers.Layer):
    def call(self, x):
        context = tf.distribute.get_replica_context()
        return x - tf.reduce_mean(context.all_gather(x, 0) if tf.distribute.has_strategy() else x, 0)

    def compute_output_shape(self, shape):
        return shape


LAYERS = {
    "gathering": lambda: [Centered()],
    "plain": lambda: [],
    "stateful": lambda: [keras.layers.BatchNormalization(), keras.layers.Dropout(0.3, seed=2), Bend()],
    "static": lambda: [StaticReshape()],
}


def new_model(strategy, layers="plain", declared=None, **compiled):
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    keras.utils.set_random_seed(11)
    with oracle.scope_of(strategy):
        hidden = [keras.layers.Dense(4, "tanh"), *LAYERS[layers]()]
        model = keras.Sequential([keras.Input((3,)), *hidden, keras.layers.Dense(1)])
        model = tfdist_ext.batch.reduction(declared)(model) if declared else model
        model.compile(keras.optimizers.SGD(0.05, momentum=0.5), "mse", metrics=["mae"], **compiled)
    return model


@contextlib.contextmanager
def random_shares(seed):
    """Replaces the rule, and yields the list of the shares that steps have used."""
    generator, used = np.random.default_rng(seed), []

    def observe(balancer, step):
        used.append(step.shares.weights)
        weights = generator.integers(0, 4, NUM_WORKERS)
        weights[generator.integers(NUM_WORKERS)] += 1
        return step.shares if generator.random() < 0.3 else Shares.of(weights, step.shares.num_local)

    with mock.patch.object(Balancer, "observe", observe):
        yield used


def run_loops(model, name):
    history = model.fit(**INPUTS[name](), epochs=2, shuffle=False, verbose=0).history
    evaluation = model.evaluate(**INPUTS[name](), verbose=0)
    predictions = model.predict(**{k: v for k, v in INPUTS[name]().items() if k != "y"}, verbose=0)
    return [*model.get_weights(), history["loss"], evaluation, predictions]


def train_with_random_shares(cases, distributed, options):
    elastic = tfdist_ext.Elastic(min_workers=NUM_WORKERS) if options.get("elastic") else None
    strategy, results = (
        make_strategy(distributed, **{"shares": "auto", **options, "elastic": elastic}),
        [],
    )
    for seed, (name, layers, compiled) in enumerate(cases):
        with random_shares(seed) as used:
            results.append((run_loops(new_model(strategy, layers, **compiled), name), used))
    return results


def assert_close(actual, expected, case):
    for one, other in zip(actual, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=0, atol=1e-9, err_msg=str(case))


def compare(worker_pool, cases, options, fresh=False, pool=None):
    arguments = {"cases": cases, "options": options, "timeout_seconds": 900}
    (expected,) = worker_pool.run(train_with_random_shares, distributed=False, num_workers=1, **arguments)
    results = (pool or worker_pool).run(
        train_with_random_shares, distributed=True, num_workers=NUM_WORKERS, fresh=fresh, **arguments
    )
    assert_identical(results)
    for case, (actual, _), (wanted, _) in zip(cases, results[0], expected, strict=True):
        assert_close(actual, wanted, case)
    return [used for _, used in results[0]]


FEW = [("preprocessed", "stateful", {})]
MANY = [
    *((name, "plain", {}) for name in INPUTS),
    ("static", "stateful", {}),
    ("static", "plain", {"declared": "mean"}),
    ("arrays", "stateful", {"jit_compile": True}),
    ("preprocessed", "plain", {"steps_per_execution": 2}),
    ("arrays", "stateful", {"run_eagerly": True}),
]
SOME = [("arrays", "stateful", {}), ("preprocessed", "plain", {})]


@pytest.mark.parametrize(
    ("cases", "options"),
    [
        pytest.param(FEW, {}, id="few"),
        pytest.param(MANY, {}, id="many", marks=pytest.mark.full),
        pytest.param(SOME, {"shard_optimizer": True}, id="shard_optimizer", marks=pytest.mark.full),
        pytest.param(SOME, {"shard_weights": True}, id="shard_weights", marks=pytest.mark.full),
        pytest.param(SOME, {"elastic": True}, id="elastic", marks=pytest.mark.full),
    ],
)
def test_random_shares_equal_one_device(worker_pool, cases, options):
    for case, used in zip(cases, compare(worker_pool, cases, options, "elastic" in options), strict=True):
        assert len(set(used)) >= 3 and 0 in itertools.chain(*used), case


@pytest.mark.full
def test_steps_that_may_assume_equal_parts_keep_even_shares(worker_pool):
    cases = [("static", "static", {"declared": one}) for one in (None, "global", "mean")]
    assert compare(worker_pool, cases, {}) == [[]] * 3


def train_gathering(shares):
    with random_shares(0) as used:
        try:
            new_model(make_strategy(shares=shares), "gathering").fit(X, Y, BATCH, shuffle=False, verbose=0)
        except ValueError as error:
            return str(error)
    return used


@pytest.mark.full
def test_a_step_with_its_own_collectives_gets_no_uneven_shares(worker_pool):
    assert worker_pool.run(train_gathering, shares="auto", num_workers=NUM_WORKERS) == [[]] * NUM_WORKERS
    for error in worker_pool.run(train_gathering, shares=(3, 1, 2), num_workers=NUM_WORKERS):
        assert "could change the result" in error


@pytest.mark.full
def test_fixed_shares_equal_one_device(worker_pool):
    cases = [*SOME, ("static", "stateful", {}), ("generator", "plain", {})]
    assert not any(compare(worker_pool, cases, {"shares": (3, 1, 2)}))


class Stop(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        if int(self.model.optimizer.iterations) == 8:
            raise InterruptedError


def train_and_resume(directory, shares):
    """Returns the results of an uninterrupted run, and of one that was resumed within its second epoch."""

    def run(name, seed, *others):
        model = new_model(strategy, "stateful")
        state = TrainingState(model, INPUTS["preprocessed"]()["x"])
        saving = TrainingCheckpointManager(state, f"{directory}/{name}", save=EverySteps(1)).keras_callback()
        with random_shares(seed):
            model.fit(state.dataset, epochs=2, shuffle=False, verbose=0, callbacks=[saving, *others])
        return model.get_weights()

    strategy = make_strategy(shares is not None, shares=shares)
    whole = run("whole", 0)
    if shares is None:
        return whole
    with pytest.raises(InterruptedError):
        run("stopped", 1, Stop())
    return whole, run("stopped", 2)


@pytest.mark.full
def test_a_run_resumes_under_other_shares_and_bit_for_bit_under_fixed_ones(worker_pool, tmp_path):
    def run(name, shares, count):
        directory = str(tmp_path / name)
        return worker_pool.run(train_and_resume, directory=directory, shares=shares, num_workers=count)[0]

    expected, fixed = run("alone", None, 1), run("fixed", (3, 1, 2), NUM_WORKERS)
    for result in (*run("auto", "auto", NUM_WORKERS), *fixed):
        assert_close(result, expected, "resumed")
    assert_identical(fixed)


def train_with_times(slow_steps, cached=False):
    """The last worker reports three times the others' time per example in the first steps."""
    strategy, report, steps, found = make_strategy(shares="auto"), Pace.report, itertools.count(), []
    is_last = strategy.extended.worker_index == NUM_WORKERS - 1

    def timed(pace, seconds, num_examples, *args, **kwargs):
        factor = 3 if next(steps) < slow_steps and is_last else 1
        return report(pace, factor * num_examples, num_examples, *args, **kwargs)

    def listen(name, fields):
        if name.startswith("shares_"):
            found.append(fields.get("examples") or fields["reason"])

    data = (
        examples()
        .repeat(10)
        .map(
            lambda x, y: (tf.strings.to_number(tf.strings.regex_replace(tf.strings.as_string(x), " ", "")), y)
        )
    )
    data = (data.cache() if cached else data).batch(21)
    tfdist_ext.events.subscribe(listen)
    try:
        with mock.patch.object(Pace, "report", timed), logged() as lines:
            new_model(strategy).fit(data, verbose=0, shuffle=False)
    finally:
        tfdist_ext.events.unsubscribe(listen)
    return found, [line for line in lines if "per example" in line]


def test_a_slow_worker_gets_fewer_examples_until_it_recovers(worker_pool):
    (changes, lines), *others = worker_pool.run(train_with_times, slow_steps=8, num_workers=NUM_WORKERS)
    assert changes == [[9, 9, 3], [7, 7, 7]]
    assert len(lines) == 1 and lines[0].startswith("worker:2 on ") and "3.0 times" in lines[0]
    assert others == [([], [])] * 2


@pytest.mark.full
def test_cached_preprocessing_keeps_even_shares_and_says_so(worker_pool):
    results = worker_pool.run(train_with_times, slow_steps=99, cached=True, num_workers=NUM_WORKERS)
    assert results == [(["each worker caches its own preprocessed examples"], [])] * NUM_WORKERS
