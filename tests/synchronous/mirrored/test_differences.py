"""The warning that names what differs from one process."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.step.keras import differences

X, Y = oracle.regression_data(12)


class Noise(keras.layers.Layer):
    def __init__(self, draw=None):
        super().__init__()
        self.generator = tf.random.Generator.from_seed(1)
        self.draw = draw or self.generator.normal

    def call(self, x):
        return x + tf.cast(self.draw(tf.shape(x)), x.dtype)


class BuiltInTheStep(keras.layers.Layer):
    def call(self, x):
        keras.initializers.GlorotUniform()  # Takes a seed from Python's stream.
        return x


class Batches(keras.utils.PyDataset):
    def __init__(self, is_random, workers):
        super().__init__(workers=workers)
        self.is_random = is_random

    def __len__(self):
        return 3

    def __getitem__(self, index):
        return X[index::3] + (np.random.normal() if self.is_random else 0), Y[index::3]


def augmented(**options):
    def add_noise(x, y):
        return x + tf.random.normal([], dtype=x.dtype), y

    return oracle.batched((X, Y), 4).map(add_noise, **options)


def lazy_table(optimizer):
    layers = [tfdist_ext.layers.ShardedEmbedding(12, 2, lazy=True)]
    return {"layers": layers, "data": oracle.batched((np.arange(12), Y), 4), "optimizer": optimizer}


def text(**options):
    layers = [
        keras.layers.TextVectorization(vocabulary=["a"], **options),
        keras.layers.Embedding(3, 2),
        keras.layers.GlobalAveragePooling1D(),
    ]
    return {"layers": layers, "data": oracle.batched((["a " * n for n in range(1, 13)], Y), 4)}


def fit(strategy, make):
    keras.utils.set_random_seed(1)
    with oracle.scope_of(strategy):
        case = make()
        model = keras.Sequential([*case.get("layers", []), keras.layers.Dense(1, dtype=case.get("dtype"))])
        model.compile(case.get("optimizer", "sgd"), "mse", run_eagerly=case.get("is_eager", False))
    for _ in range(2):
        model.fit(case.get("data", oracle.batched((X, Y), 4)), shuffle=False, verbose=0)
    return model


def lines(caplog):
    return [message for message in caplog.messages if "differ from one process" in message]


CASES = {
    "eager": (lambda: {"layers": [Noise(tf.random.normal)], "is_eager": True}, None),
    "generator": (lambda: {"layers": [Noise()]}, None),
    "numpy": (lambda: {"layers": [Noise(lambda _: np.random.normal())], "is_eager": True}, None),
    "seed of keras": (lambda: {"layers": [BuiltInTheStep()]}, None),
    "serial map": (lambda: {"data": augmented()}, None),
    "serial loader": (lambda: {"data": Batches(is_random=True, workers=1)}, None),
    "plain loader": (lambda: {"data": Batches(is_random=False, workers=2)}, None),
    "lazy adam": (lambda: lazy_table("adam"), "lazy"),
    "lazy sgd": (lambda: lazy_table("sgd"), None),
    "padding": (text, None),
    "fixed length": (lambda: text(output_sequence_length=12), None),
}


@pytest.mark.full
@pytest.mark.parametrize("name", CASES)
def test_a_cause_is_named_if_and_only_if_the_weights_differ(caplog, name):
    make, cause = CASES[name]
    one, two = (fit(strategy, make).get_weights()[-2] for strategy in (None, oracle.mirrored(2)))
    assert np.allclose(one, two, rtol=0, atol=1e-6) == (cause is None)
    assert [cause in line for line in lines(caplog)] == ([True] if cause else [])


def two_causes():
    return lazy_table(keras.optimizers.LossScaleOptimizer(keras.optimizers.Adam())) | {
        "dtype": "mixed_float16"
    }


@pytest.mark.full
def test_causes_share_a_line_and_later_ones_are_named_once(caplog):
    model = fit(oracle.mirrored(2), two_causes)
    later = keras.callbacks.LambdaCallback(
        on_test_begin=lambda _: differences.note("a later cause", "avoid it")
    )
    for _ in range(2):
        model.evaluate(np.arange(12), Y, verbose=0, callbacks=[later])
    first, second = lines(caplog)
    assert "loss scaling" in first and "lazy" in first and "\n" not in first
    assert "a later cause" in second and "lazy" not in second


def test_one_replica_has_no_warning(caplog):
    fit(
        oracle.mirrored(1),
        lambda: {"layers": [Noise(tf.random.normal)], "data": augmented(num_parallel_calls=2)},
    )
    assert not lines(caplog)
