"""Other kinds of model on tables that are sharded over workers, in float32 and mixed precision."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops

import tfdist_ext
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle

pytestmark = pytest.mark.processes
Table = functools.partial(tfdist_ext.layers.ShardedEmbedding, shard_over_workers=True)
IDS = np.sort(np.random.default_rng(0).integers(-9, 50, (9, 4)).clip(0))[:, ::-1]


def sequential(*stack, **options):
    return keras.Sequential(
        [keras.Input((None,), dtype="int64", **options), *stack, layers.Dense(1, dtype="float32")]
    )


class Retrieval(keras.Model):
    def __init__(self):
        super().__init__()
        self.queries, self.candidates = Table(50, 3), Table(50, 3)

    def call(self, x):
        return self.queries(x[:, 0])

    def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
        scores = y_pred @ ops.transpose(self.candidates(x[:, 1]))
        return ops.mean(ops.sparse_categorical_crossentropy(ops.arange(ops.shape(x)[0]), scores, True))


class ClippedInStep(keras.Sequential):
    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = ops.mean((self(data[0]) - data[1]) ** 2)
        gradients, _ = tf.clip_by_global_norm(tape.gradient(loss, self.trainable_variables), 0.1)
        self.optimizer.apply(gradients, self.trainable_variables)
        return {"last": loss}


class Positions(keras.Layer):
    def __init__(self):
        super().__init__()
        self.words, self.positions = Table(50, 3), Table(4, 3)

    def call(self, x):
        return ops.mean(ops.tanh(self.words(x) + self.positions(ops.arange(4))), 1)


MODELS = {
    "masked LSTM": lambda: sequential(Table(50, 3, mask_zero=True), layers.LSTM(2)),
    "ragged": lambda: sequential(Table(50, 3, combiner="sum"), ragged=True),
    "sparse": lambda: sequential(Table(50, 3, combiner="mean"), sparse=True),
    "chunked": lambda: sequential(layers.Hashing(2**20), Table(2**20, 5, "he_normal", combiner="sum")),
    "pretrained": lambda: sequential(
        Table(50, 50, weights=np.eye(50), combiner="sum", activity_regularizer="l2")
    ),
    "mixed": lambda: sequential(Table(50, 3, combiner="mean", dtype="mixed_float16")),
    "positions": lambda: sequential(Positions()),
    "lookup in the loss": Retrieval,
    "clipped in the step": lambda: ClippedInStep([Table(50, 1, combiner="sum")]),
}


def train(name, distributed=True):
    def build():
        model = MODELS[name]()
        optimizer = keras.optimizers.SGD(0.1)
        # This scale overflows float16 in the first steps.
        model.compile(
            keras.optimizers.LossScaleOptimizer(optimizer, 2.0**19) if name == "mixed" else optimizer, "mse"
        )
        return model

    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if distributed else None
    ragged = tf.RaggedTensor.from_tensor(IDS, padding=0)
    x = {"ragged": ragged, "sparse": ragged.to_sparse()}.get(name, IDS)
    result = oracle.train(strategy, build, oracle.batched((x, np.ones((9, 1), "float32")), 4))
    return {**result, "model": None}


@pytest.mark.parametrize("name", short(["mixed"], MODELS))
def test_equals_one_device(name, worker_pool):
    expected = train(name, distributed=False)
    for result in worker_pool.run(train, timeout_seconds=240, name=name):
        oracle.assert_same_run(result, expected, 1e-3 if name == "mixed" else 1e-5)
