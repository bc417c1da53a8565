"""`evaluate` and `predict` equal one device, and the workers meet rarely unless the step or a callback needs more."""

import contextlib
import math
import os
import signal
import sys
import tracemalloc
import types
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.tiers import short
from tests.synchronous.mirrored.oracle import scope_of
from tests.synchronous.multi_worker.agreement import assert_identical, logged, make_strategy
from tfdist_ext._src.base import compat
from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext._src.synchronous.inference import rounds, sources
from tfdist_ext.errors import ConfigurationMismatchError, PeerLostError
from tfdist_ext.testing import start_processes

pytestmark = pytest.mark.processes
RANDOM = np.random.default_rng(0)
X, Y, WEIGHTS = RANDOM.normal(size=(203, 3)), RANDOM.integers(2, size=(203, 1)) * 1.0, RANDOM.random(203)
TOLERANCE = {"rtol": 1e-6, "atol": 1e-7}  # Keras computes parts of losses and metrics in float32.


def build(strategy, *body, metrics=list, **compile_arguments):
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    with scope_of(strategy):
        first = [keras.layers.Dense(4), keras.layers.BatchNormalization(), keras.layers.Dropout(0.5, seed=1)]
        last = keras.layers.Dense(1, "sigmoid")
        model = keras.Sequential([keras.Input((3,)), *first, *(create() for create in body), last])
        model.compile("sgd", "mse", weighted_metrics=metrics(), **compile_arguments)
    random = np.random.default_rng(1)
    model.set_weights([random.random(weight.shape) for weight in model.weights])
    return model


def pipeline(*arrays, size=8):
    return tf.data.Dataset.from_tensor_slices(arrays).batch(size).take(1000)


def preprocessed(function, *arrays):
    """Workers divide each batch before `tf.sin`, and read whole batches with `halve`."""
    return tf.data.Dataset.from_tensor_slices(arrays).map(lambda x, *rest: (function(x), *rest)).batch(8)


def halve(x):
    return x / 2


@contextlib.contextmanager
def counting(strategy):
    """Counts the collectives and the traces of a block, and the Python calls of its thread."""
    counts = types.SimpleNamespace(messages=0, calls=0)

    def note_message(stream):
        counts.messages += 1

    def note_call(frame, event, argument):
        counts.calls += event == "call" and "/transport/" not in frame.f_code.co_filename

    observer = types.SimpleNamespace(submitting=note_message, submitted=lambda stream: None)
    create = compat.FuncGraph.__init__
    with (
        mock.patch.object(strategy.process_group, "observers", [observer]),
        mock.patch.object(rounds, "ROUND_SECONDS", math.inf),
        mock.patch.object(compat.FuncGraph, "__init__", autospec=True, side_effect=create) as graphs,
    ):
        sys.setprofile(note_call)
        try:
            yield counts
        finally:
            sys.setprofile(None)
    counts.traces = graphs.call_count


def results_of(model):
    unknown = pipeline(X, Y, WEIGHTS).filter(lambda *_: True)
    sliced = tf.data.Dataset.from_tensor_slices((X, Y, WEIGHTS)).batch(7)
    return [
        model.evaluate(X, Y, 8, sample_weight=WEIGHTS, verbose=0),
        model.evaluate(X, Y, 8, sample_weight=WEIGHTS, steps=5, verbose=0),
        model.evaluate(pipeline(X, Y, WEIGHTS, size=101), verbose=0),
        model.evaluate(unknown, verbose=0),
        model.evaluate(sliced, verbose=0),
        list(model.get_metrics_result().values()),
        model.predict(X, 8, verbose=0),
        model.predict(X[::-2], 8, steps=5, verbose=0),
        model.predict(tf.constant(X[:1]), verbose=0),
        model.predict(unknown.map(lambda x, *_: x), verbose=0),
        model.evaluate(preprocessed(tf.sin, X, Y, WEIGHTS), verbose=0),
        model.predict(preprocessed(tf.sin, X), verbose=0),
        model.predict(preprocessed(halve, X), steps=7, verbose=0),
    ]


def ordinary_model(steps_per_execution):
    def create(strategy):
        return build(
            strategy, metrics=lambda: ["mae", keras.metrics.AUC()], steps_per_execution=steps_per_execution
        )

    model = create(make_strategy())
    with logged() as lines, mock.patch.object(rounds, "ROUND_SECONDS", math.inf):
        found = results_of(model)
    assert not [line for line in lines if "for every batch" in line]
    with mock.patch.object(rounds, "ROUND_SECONDS", 0):  # The speed of the machine changes no bit.
        assert_identical([found, results_of(model)])
    with mock.patch.object(sources, "_WHOLE_BATCH_BYTES", 0):
        np.testing.assert_allclose(model.predict(X, 8, verbose=0), found[6], **TOLERANCE)
    for actual, expected in zip(found, results_of(create(None)), strict=True):
        np.testing.assert_allclose(actual, expected, strict=True, **TOLERANCE)
    return found


@pytest.mark.parametrize("layout", short(["2x1 1"], ["2x1 1", "2x2 3", "3x1 1", "1x3 1"]))
def test_results_equal_one_device(worker_pool, layout):
    workers, devices, steps = map(int, layout[::2])
    arguments = {"num_workers": workers, "devices": devices, "timeout_seconds": 300}
    assert_identical(worker_pool.run(ordinary_model, steps_per_execution=steps, **arguments))


def counts_of_calls():
    strategy = make_strategy()
    model, x, y = build(strategy), np.ones((1600, 3)), np.ones((1600, 1))
    datasets = {size: preprocessed(halve, x[:size], y[:size]) for size in (16, 800, 1600)}
    unknown = {size: dataset.filter(lambda *_: True) for size, dataset in datasets.items()}
    calls = {
        "dataset": lambda size: model.evaluate(datasets[size], verbose=0),
        "unknown length": lambda size: model.evaluate(unknown[size], verbose=0),
        "fit": lambda size: model.fit(x[:size], y[:size], 8, verbose=0),
        "evaluate": lambda size: model.evaluate(x[:size], y[:size], 8, verbose=0),
        "predict": lambda size: model.predict(x[:size], 8, verbose=0),
    }
    found = {}
    for name, call in calls.items():
        call(16)
        with counting(strategy) as few:
            call(800)
        with counting(strategy) as many:
            call(1600)
        found[name] = [(many.messages - few.messages) / 100, (many.calls - few.calls) / 100, many.traces]
    with counting(strategy) as one:
        model.predict(x[:1], verbose=0)
    return found, one.traces


@pytest.mark.full
def test_messages_and_python_calls_per_batch_and_traces_per_call(worker_pool):
    for found, traces_of_one_example in worker_pool.run(counts_of_calls, timeout_seconds=300):
        messages, calls, _ = found.pop("fit")
        # The gradients, with the seed of the dropout, and the statistics of the batch in both passes.
        assert messages == 3
        assert calls < 250
        for name, (messages, calls, traces) in found.items():
            assert (messages, traces_of_one_example) == (0, 0)
            assert traces == (1 if name == "dataset" else 0)  # The analysis of its `map`.
            assert calls < (150 if name in ("evaluate", "predict") else 250)


class Counter(keras.Layer):
    def build(self, shape):
        self.count = self.add_weight((), "zeros", trainable=False)

    def call(self, x):
        self.count.assign_add(0.01)
        return x + self.count


class Centered(keras.Layer):
    def call(self, x):
        return x - keras.ops.mean(x, axis=0)


class Scaled(keras.Layer):
    def call(self, x):
        return x * 0.5


class Compounding(keras.Metric):
    """Adds to its variable, but by an amount that depends on it."""

    def __init__(self):
        super().__init__(name="compounding")
        self.total = self.add_variable((), "zeros")

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.total.assign_add(keras.ops.sum(y_pred * (1 + self.total)) / 100)

    def result(self):
        return self.total


# The layers, the metrics, and how many of the two steps need every batch.
STEPS = {
    "state": ([Counter], list, 2),
    "coupled": ([Centered], list, 2),
    "custom layer": ([Scaled], list, 0),
    "compounding metric": ([], lambda: [Compounding()], 1),
}


def custom_model(name):
    body, metrics, _ = STEPS[name]
    with logged() as lines:
        found, expected = (
            [
                model.evaluate(pipeline(X, Y), verbose=0),
                model.evaluate(X, Y, verbose=0),
                model.predict(X, verbose=0),
            ]
            for model in (build(strategy, *body, metrics=metrics) for strategy in (make_strategy(), None))
        )
    for pair in zip(found, expected, strict=True):
        np.testing.assert_allclose(*pair, **TOLERANCE)
    return sum("synchronize for every batch" in line for line in lines)


@pytest.mark.full
@pytest.mark.parametrize("name", STEPS)
def test_steps_whose_batches_depend_on_each_other_stay_exact(worker_pool, name):
    assert worker_pool.run(custom_model, name=name, timeout_seconds=300) == [STEPS[name][2]] * 2


def seen_by_a_callback_of_one_worker():
    def run(strategy, is_watched):
        seen, model = [], build(strategy)
        callback = keras.callbacks.LambdaCallback(
            on_test_batch_end=lambda batch, logs: seen.extend([batch, logs["loss"]]),
            on_predict_batch_end=lambda batch, logs: seen.extend([batch, *np.ravel(logs["outputs"])]),
        )
        model.evaluate(pipeline(X, Y).filter(lambda *_: True), verbose=0, callbacks=[callback] * is_watched)
        model.predict(X[:96], verbose=0, callbacks=[callback] * is_watched)
        return seen

    strategy = make_strategy()
    return run(strategy, strategy.is_leader), run(None, strategy.is_leader)


@pytest.mark.full
def test_callbacks_see_every_batch(worker_pool):
    (seen, expected), _ = worker_pool.run(seen_by_a_callback_of_one_worker, timeout_seconds=300)
    assert len(seen) == 2 * 26 + 3 + 96
    np.testing.assert_allclose(seen, expected, **TOLERANCE)


def late_differences():
    strategy = make_strategy()
    model, own = build(strategy), X.copy()
    own[150] += strategy.process_group.rank
    for data in ((own, Y), (pipeline(own, Y),), (preprocessed(tf.sin, own, Y),)):
        with pytest.raises(ConfigurationMismatchError, match="different examples"):
            model.evaluate(*data, verbose=0)
    with pytest.raises(ConfigurationMismatchError, match="different inputs"):
        model.predict(pipeline(own), verbose=0)
    with pytest.raises(ConfigurationMismatchError, match="different sizes"):
        model.evaluate(X, Y, 8, steps=4 + strategy.process_group.rank, verbose=0)
    with pytest.raises(ConfigurationMismatchError, match="different sizes"):
        model.evaluate(
            pipeline(X, Y).take(4 + strategy.process_group.rank).filter(lambda *_: True), verbose=0
        )
    return model.evaluate(X, Y, verbose=0)


@pytest.mark.full
def test_one_different_example_is_an_error(worker_pool):
    assert_identical(worker_pool.run(late_differences, timeout_seconds=300))


def passes_over_datasets():
    def run(strategy):
        model, examples = build(strategy), tf.data.Dataset.from_tensor_slices((X, Y))
        datasets = [
            examples.shuffle(50, seed=1).map(lambda x, y: (x / 2, y)).batch(8),
            examples.map(lambda x, y: (tf.sin(x), y)).shuffle(50, seed=1).batch(8).cache().prefetch(1),
            examples.shuffle(50, seed=1).filter(lambda x, y: x[0] > 0).batch(8, drop_remainder=True),
            examples.batch(2).map(lambda x, y: (x[y[:, 0] > 0], y[y[:, 0] > 0])),  # Some batches are empty.
        ]
        results = [model.predict(dataset, verbose=0) for dataset in datasets * 2]
        results += [model.evaluate(dataset, steps=3, verbose=0) for dataset in datasets[:3]]
        with scope_of(strategy):
            words = keras.Input((1,), dtype="string")
            hashing = keras.Model({"words": words}, keras.layers.Hashing(1000)(words))
        texts = tf.data.Dataset.from_tensor_slices({"words": X[:, :1].astype(str)}).batch(9).take(100)
        return [*results, hashing.predict(texts, verbose=0), next(iter(datasets[0]))[0].numpy()]

    for found, expected in zip(run(make_strategy()), run(None), strict=True):
        np.testing.assert_allclose(found, expected, strict=True, **TOLERANCE)


@pytest.mark.full
@pytest.mark.parametrize("devices", [1, 2])
def test_repeated_passes_have_the_orders_of_one_device(worker_pool, devices):
    worker_pool.run(passes_over_datasets, devices=devices, timeout_seconds=300)


def killed_within_a_round():
    strategy = make_strategy(peer_timeout_seconds=3600)
    model, read = build(strategy), sources.WholeBatchSource.read
    before = model.get_weights()

    def read_or_die(source, iterator, number):
        if number == 9 and not strategy.is_leader:
            os.kill(os.getpid(), signal.SIGKILL)
        return read(source, iterator, number)

    with (
        mock.patch.object(sources.WholeBatchSource, "read", read_or_die),
        pytest.raises(PeerLostError) as error,
    ):
        model.evaluate(pipeline(X, Y).repeat(), steps=10**9, verbose=0)
    assert_identical([before, model.get_weights()])
    return str(error.value)


@pytest.mark.full
def test_a_worker_that_is_killed_within_a_round_is_named():
    with start_processes(killed_within_a_round, num_workers=2) as group:
        survivor, victim = group.outcomes()
    assert victim.exit_code == -signal.SIGKILL
    assert "worker:1" in survivor.result


def unusual_predictions():
    class ByWidth(keras.Model):
        def call(self, x):
            return keras.ops.sum(x, axis=1) / (x.shape[1] or 1)

    strategy, x = make_strategy(), np.ones((8, 4), "float32")
    with strategy.scope():
        model = ByWidth()
    ragged = tf.data.Dataset.range(8).map(lambda i: tf.ones([4 + i // 9])).batch(4)
    means = model.predict(ragged, verbose=0)
    model.predict_function = lambda data: strategy.gather(strategy.run(model, (data[0],)), axis=0)
    return means, model.predict(x, verbose=0)


@pytest.mark.full
def test_custom_code_gets_static_shapes_and_distributed_batches(worker_pool):
    np.testing.assert_array_equal(
        worker_pool.run(unusual_predictions, timeout_seconds=300), np.ones((2, 2, 8))
    )


def peak_over_output():
    with make_strategy().scope():
        inputs = keras.Input((1,))
        model = keras.Model(inputs, {"wide": keras.layers.RepeatVector(4096)(inputs), "same": inputs})
    # A partial batch makes the output shrink in place, which NumPy 2.5 reports to tracemalloc as a second array.
    x = np.arange(2000 if np.lib.NumpyVersion(np.__version__) < "2.5.0" else 2048, dtype="float32")[:, None]
    model.predict(x[:2], verbose=0)
    tracemalloc.start()
    with mock.patch.object(rounds, "_ROUND_BYTES", 1 << 20):
        outputs = model.predict(x, verbose=0)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    np.testing.assert_array_equal([outputs["wide"][:, -1], outputs["same"]], [x, x])
    return peak / outputs["wide"].nbytes


@pytest.mark.full
def test_predictions_are_held_once(worker_pool):
    assert max(worker_pool.run(peak_over_output, timeout_seconds=300)) < 1.3


def test_equal_bytes_in_another_shape_are_different_examples():
    def digest(shape):
        extended = types.SimpleNamespace(local_replica_ids=(0,), num_workers=2)
        source = sources.WholeBatchSource(extended, types.SimpleNamespace(shares=Shares.even(2)), 1, 4, 1)
        source.read(iter(tf.data.Dataset.from_tensors(tf.ones(shape))), 0)
        return source.digests

    assert digest([4, 2, 3]) == digest([4, 2, 3]) != digest([4, 3, 2])
