"""Layers that are built frozen train after they are unfrozen, although their weights are created late."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.tiers import short
from tests.synchronous.model_parallel import programs
from tests.synchronous.model_parallel.programs import LENGTH, VOCABULARY, WIDTH
from tfdist_ext import PipelineModel, layers

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64")]

cross_entropy = functools.partial(keras.losses.SparseCategoricalCrossentropy, from_logits=True)


class Gain(keras.Layer):
    def build(self, shape):
        self.gain = self.add_weight((), "ones")

    def call(self, x):
        return x * self.gain


def blocks():
    return [
        keras.Input((LENGTH,), dtype="int64"),
        layers.VocabularyParallelEmbedding(VOCABULARY, WIDTH, trainable=False),
        layers.ColumnParallelDense(9, "tanh", trainable=False),
        layers.RowParallelDense(WIDTH, trainable=False),
        Gain(trainable=False),
        keras.layers.Dense(WIDTH, trainable=False),
        keras.layers.Dense(VOCABULARY),
    ]


def table():
    """Returns a model that `fit` builds."""
    rows = layers.ShardedEmbedding(VOCABULARY, WIDTH, shard_over_workers=True, trainable=False)
    return keras.Sequential([rows, *blocks()[-3:]])


# By name: the model, and the arguments of the strategy.
CASES = {
    "tensor": (lambda: keras.Sequential(blocks()), {"tensor": 2}),
    "pipeline": (lambda: PipelineModel(blocks()), {"pipeline": 2}),
    "tensor x pipeline": (lambda: PipelineModel(blocks()), {"tensor": 2, "pipeline": 2}),
    "table": (table, {}),
}


def create(case, is_distributed):
    strategy = programs.strategy_of(**CASES[case][1]) if is_distributed else tf.distribute.get_strategy()
    keras.utils.set_random_seed(1)
    with strategy.scope():
        return strategy, CASES[case][0]()


def unfreeze(model):
    for layer in model.layers:
        layer.trainable = True


def fine_tune(case, is_distributed=True):
    """Returns the weights after a frozen and after an unfrozen epoch."""
    (_, model), weights = create(case, is_distributed), []
    for _ in range(2):
        model.compile("sgd", cross_entropy())
        model.fit(programs.dataset().take(1), verbose=0, shuffle=False)
        weights.append(model.get_weights())
        unfreeze(model)
    return weights


@pytest.mark.parametrize("case", short(["tensor x pipeline"], CASES))
def test_freeze_fit_unfreeze_fit(case, worker_pool):
    frozen, unfrozen = fine_tune(case, is_distributed=False)
    assert not any(map(np.array_equal, frozen, unfrozen))
    count = 4 if case == "tensor x pipeline" else 2
    for result in worker_pool.run(fine_tune, num_workers=count, timeout_seconds=240, case=case):
        for actual, expected in zip(sum(result, []), frozen + unfrozen, strict=True):
            np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-12)


def gradients(is_distributed=True):
    (strategy, model), (x, y) = create("tensor", is_distributed), next(iter(programs.dataset()))
    unfreeze(model)

    def step():
        with tf.GradientTape() as tape:
            loss = cross_entropy()(y, model(x))
        return tape.gradient(loss, model.trainable_weights)

    return [gradient.numpy() for gradient in strategy.run(step)]


@pytest.mark.full
def test_a_custom_loop_gets_all_gradients(worker_pool):
    for actual, expected in zip(worker_pool.run(gradients)[1], gradients(False), strict=True):
        np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-12)
