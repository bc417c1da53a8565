"""`evaluate` and `predict` take many batches per remote call, with the results of one device."""

import collections
import contextlib
import gc
import math
import weakref
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.parameter_server.in_process import models
from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server import chief_input
from tfdist_ext._src.parameter_server.engine import call_sizes
from tfdist_ext._src.parameter_server.engine.ordered_reader import OrderedReader
from tfdist_ext._src.parameter_server.program.batch_loop import BatchLoop
from tfdist_ext._src.step.loop.loop import Loop

pytestmark = pytest.mark.processes
_BATCHES = 100
_X, _Y, _WEIGHTS = (
    np.random.default_rng(0).random((2 * _BATCHES - 1, *shape), "float32") for shape in ([3], [1], [])
)


@contextlib.contextmanager
def _counting():
    """Counts the calls to workers, the traces of steps, the serialized datasets and Keras' array pipelines."""
    counts = collections.Counter()
    spied = {
        "calls": (OrderedReader, "_results_of"),
        "traces": (compat, "tracing_inner_functions_anew"),
        "serialized": (compat, "serialized_graph"),
        "pipelines": (compat.KerasArrayDataAdapter, "get_tf_dataset"),
    }
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.multiple(call_sizes, _LONGEST_SECONDS=math.inf, _SHARE_OF_TIMEOUT=1))
        spies = {
            key: stack.enter_context(mock.patch.object(*at, autospec=True, side_effect=getattr(*at)))
            for key, at in spied.items()
        }
        yield counts
    counts.update({key: len(spy.call_args_list) for key, spy in spies.items()})


def _pair(cluster, build, set_precision=models.in_single_precision):
    set_precision()
    with models.strategy(cluster).scope():
        model = build()
    alone = build()
    weights = [np.random.default_rng(1).random(w.shape, "float32") / 4 for w in alone.get_weights()]
    for one in (model, alone):
        one.set_weights(weights)
    return model, alone


def _assert_close(actual, expected):
    keras.tree.map_structure(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4), actual, expected)


def _progress(model):
    with mock.patch.object(keras.utils.Progbar, "update") as update:
        result = model.evaluate(_X, _Y, 2, sample_weight=_WEIGHTS)
    return result, sorted((call.args[0], [value for _, value in call.args[1]]) for call in update.mock_calls)


def arrays(cluster):
    model, alone = _pair(cluster, models.network)
    calls = [
        _progress,
        lambda one: one.evaluate(_X, _Y, 2, 0, _WEIGHTS, steps=41),
        lambda one: one.predict(_X, 2),
        lambda one: one.predict(_X[:2], 2, verbose=0),
        lambda one: one.predict(_X[:1], verbose=0),
    ]
    traces = []
    for call in calls:
        with _counting() as counts:
            actual = call(model)
        _assert_close(actual, call(alone))
        # Each of two workers takes 1, 8 and 41 batches. After `steps`, up to 8 are computed ahead.
        assert counts["calls"] <= (14 if call is calls[1] else 8) and not counts["serialized"], counts
        assert not counts["pipelines"]
        traces.append(counts["traces"])
    assert traces == [1, 0, 1, 1, 0]

    def stop_early(one):
        def end(batch, logs):
            seen.append((logs, one.get_metrics_result()))
            one.stop_evaluating = batch == 5

        seen, callback = [], keras.callbacks.LambdaCallback(on_test_batch_end=end)
        return one.evaluate(_X, _Y, 2, 0, _WEIGHTS, callbacks=[callback]), seen

    _assert_close(stop_early(model), stop_early(alone))

    x = _X[:3].copy()
    overwrite = keras.callbacks.LambdaCallback(on_predict_begin=lambda logs: x.fill(0))
    _assert_close(model.predict(x, verbose=0, callbacks=[overwrite]), alone(_X[:3]).numpy())
    _assert_close(model.predict(x, verbose=0), alone(x).numpy())
    reference, x = weakref.ref(x), None
    gc.collect()
    assert reference() is None


@pytest.mark.full
def test_arrays_equal_one_device_with_few_calls_and_traces(chief):
    chief(arrays)


def _wide_in_float64():
    model = keras.Sequential([keras.Input((64,)), keras.layers.Dense(1, dtype="float64")])
    model.compile(loss="mse")
    return model


def pipelines(cluster):
    model, alone = _pair(cluster, _wide_in_float64, models.in_double_precision)
    x = np.random.default_rng(0).random((9, 64))
    examples = tf.data.Dataset.from_tensor_slices((x, x[:, :1]))
    data = examples.map(lambda x, y: (x / 2 - 0.5, y)).batch(2).prefetch(1)
    with _counting() as counts:
        loss, outputs = model.evaluate(data, verbose=0), model.predict(data, verbose=0)
    assert not counts["serialized"]
    np.testing.assert_allclose(loss, alone.evaluate(data, verbose=0), rtol=1e-12)
    np.testing.assert_allclose(outputs, alone.predict(data, verbose=0), rtol=1e-12)

    assert not chief_input.stays_on_chief(Loop("fit", model, arguments={"x": data}), data)
    for other in (
        examples.shuffle(4),
        examples.repeat(),
        examples.map(lambda x, y: (tf.sort(x), y)),
        examples.map(lambda x, y: (x, y), 2, deterministic=False),
        tfdist_ext.data.shard_examples(examples),
        tf.data.Dataset.from_tensor_slices((_X, _Y)),
    ):
        data = other.batch(2)
        assert not chief_input.stays_on_chief(Loop("evaluate", model, arguments={"x": data}), data), other


@pytest.mark.full
def test_a_pipeline_that_only_rescales_arrays_is_not_sent_to_the_workers(chief):
    chief(pipelines)


def _with_large_variables():
    layers = [
        keras.Input((None,), dtype="int64"),
        tfdist_ext.layers.ShardedEmbedding(100, 256),
        keras.layers.GlobalAveragePooling1D(),
        keras.layers.Dense(256),
    ]
    model = keras.Sequential(layers)
    model.compile(keras.optimizers.SGD(0.0), "mse")
    return model


def validation(cluster):
    model, alone = _pair(cluster, _with_large_variables)
    data = tf.data.Dataset.range(99).filter(lambda i: i < 37)
    data = data.map(lambda i: (i + tf.range(1 + i % 3)[None], tf.ones([1, 256])))
    spy = mock.patch.object(BatchLoop, "on_iterator", autospec=True, side_effect=BatchLoop.on_iterator)
    with _counting() as counts, spy as on_iterator:
        history = model.fit(data.take(1), epochs=2, validation_data=data, shuffle=False).history
    _assert_close(history["val_loss"], [alone.evaluate(data, verbose=0)] * 2)
    assert counts["calls"] <= 2 * 6, counts
    graph = on_iterator.call_args.args[0].function.graph.as_graph_def()
    assert "ReadVariableOp" not in {node.op for one in graph.library.function for node in one.node_def}


def test_validation_of_unknown_length_pulls_dense_variables_once_per_call(chief):
    chief(validation)


class _Largest(keras.Metric):
    def __init__(self):
        super().__init__()
        self.largest = self.add_variable((), "zeros")

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.largest.assign(tf.maximum(self.largest, tf.reduce_max(y_true)))

    def result(self):
        return self.largest


def maximum(cluster):
    models.in_single_precision()
    with models.strategy(cluster).scope():
        model = models.weight_only()
        model.compile(loss="mse", metrics=[_Largest()])
    with _counting() as counts:
        assert model.evaluate(_Y[:32], _Y[:32], 1, verbose=0)[1] == _Y[:32].max()
    assert counts["calls"] >= 32


def test_a_metric_that_is_not_a_sum_takes_one_batch_per_call(chief):
    chief(maximum)
