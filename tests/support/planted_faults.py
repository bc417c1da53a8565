"""Clean and faulty training programs for `check_equivalence`, shared by all strategies."""

import random

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext


class ScaledLoss(keras.Sequential):
    """Scales its loss by the size of the cluster, as a program ported from Horovod might."""

    def __init__(self, layers):
        super().__init__(layers)
        strategy = tf.distribute.get_strategy()
        self.factor = max(strategy.num_replicas_in_sync, getattr(strategy, "num_workers", 1))

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        return self.factor * super().compute_loss(x, y, y_pred, sample_weight, training)


class StatefulNoise(keras.layers.Layer):
    def call(self, x):
        return x + tf.random.normal(tf.shape(x), dtype=x.dtype)


class GeneratorNoise(keras.layers.Layer):
    def __init__(self):
        super().__init__()
        self.generator = tf.random.Generator.from_seed(1)

    def call(self, x, training=False):
        return x + self.generator.normal(tf.shape(x), dtype=x.dtype) if training else x


class NoiseWithoutGenerator(keras.layers.Layer):
    def build(self, shape):
        self.seed = keras.initializers.RandomNormal().seed

    def call(self, x):
        return keras.random.dropout(x, 0.5, seed=self.seed) + keras.random.normal(tf.shape(x), dtype=x.dtype)


class ShiftedSoftmax(keras.layers.Layer):
    """The gradient of its weight is pure rounding error, which Adam amplifies."""

    def build(self, shape):
        self.shift = self.add_weight(shape=(), initializer="zeros")

    def call(self, x):
        return tf.nn.softmax(x + self.shift)


LAYERS = {
    "normalization": keras.layers.BatchNormalization,
    "dropout": lambda: keras.layers.Dropout(0.5),
    "noise": StatefulNoise,
    "seeds": NoiseWithoutGenerator,
    "generator": GeneratorNoise,
    "zero_gradient": ShiftedSoftmax,
}
# The likely causes, and whether each example is read once.
EXPECTED = {
    "clean": [[], True],
    "zero_gradient": [[], True],
    "normalization": [["BatchNormalization"], True],
    "dropout": [[], True],
    "seeds": [[], True],
    "generator": [[], True],
    "noise": [[], True],
    "scaled": [["loss reduction"], True],
    "scaled+dropout": [["loss reduction"], True],
    "scaled+generator": [["loss reduction"], True],
    "unsharded": [[], False],
}


def cases(in_ci, omit=()):
    """Returns the parameters `case, dtype`; only the float32 cases named by `in_ci` run outside the full tier."""
    return [
        pytest.param(case, dtype, marks=() if case in in_ci and dtype == "float32" else pytest.mark.full)
        for case in EXPECTED
        for dtype in ("float32", "float64")
        if case not in omit
    ]


def make_model(case="clean"):
    middle = [LAYERS[name]() for name in case.split("+") if name in LAYERS]
    kind = ScaledLoss if "scaled" in case else keras.Sequential
    model = kind([keras.layers.Dense(4, "tanh", name="hidden"), *middle, keras.layers.Dense(1)])
    model.compile("adam", "mse", metrics=["mae"])
    return model


def examples():
    x = np.random.default_rng(0).normal(size=(19, 3)).astype(keras.config.floatx())
    return tf.data.Dataset.from_tensor_slices((x, x[:, :1] ** 2))


def check(case, dtype, strategy=None, cluster=None, policy="Synchronous"):
    """Returns the findings in the format of `EXPECTED`, and the report's text."""
    if cluster is not None:
        resolver = tfdist_ext.cluster.in_process(*cluster)
        partitioner = (
            tfdist_ext.experimental.partitioners.FixedShardsPartitioner(2) if case == "clean" else None
        )
        strategy = tfdist_ext.ParameterServerStrategy(
            resolver, partitioner, update_policy=getattr(tfdist_ext, policy)(), match_single_device=False
        )
    strategy = strategy or tfdist_ext.MultiWorkerMirroredStrategy(match_single_device=False)
    if case == "seeds":  # All workers must choose the same integer.
        random.seed(0)
    if case == "noise":  # Without a seed, one device does not reproduce its numbers either.
        tf.random.set_seed(0)
    floatx, dtype_policy = keras.config.floatx(), keras.config.dtype_policy()
    keras.config.set_floatx(dtype)
    keras.config.set_dtype_policy(dtype)
    try:
        options = tf.data.Options()
        if case == "unsharded":
            options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
        dataset = examples().shuffle(19).batch(8).with_options(options)
        report = tfdist_ext.diagnostics.check_equivalence(lambda: make_model(case), dataset, strategy)
    finally:
        keras.config.set_floatx(floatx)
        keras.config.set_dtype_policy(dtype_policy)
    assert bool(report) == (EXPECTED[case] == [[], True]), str(report)
    return [list(report.likely_causes), report.examples_read_once], str(report)
