"""Models with several tables, and their single-device reference."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops, optimizers

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tfdist_ext import events
from tfdist_ext.layers import ShardedEmbedding

OPTIMIZERS = {
    "adagrad": lambda: optimizers.Adagrad(0.1),
    "sgd": lambda: optimizers.SGD(optimizers.schedules.CosineDecay(0.1, 9)),
    "adamw": lambda: optimizers.AdamW(0.01, 0.1, use_ema=True, ema_overwrite_frequency=3),
    "nadam": lambda: optimizers.Nadam(0.01),
    "clipnorm": lambda: optimizers.Adagrad(0.1, clipnorm=0.01),
    "clipvalue": lambda: optimizers.Adagrad(0.1, clipvalue=0.01),
    "global_clipnorm": lambda: optimizers.Adagrad(0.1, global_clipnorm=0.05),
    "scaled": lambda: optimizers.LossScaleOptimizer(optimizers.Adagrad(0.1, global_clipnorm=0.05)),
    "accumulated": lambda: optimizers.Adam(0.01, gradient_accumulation_steps=2, clipnorm=0.01),
    "lazy": lambda: optimizers.Adam(0.01),
}


def dataset(size=17):
    """Returns batches of 8, 8 and 1, with repeated and negative IDs and empty lists."""
    random = np.random.default_rng(0)
    lengths = random.integers(4, size=size)
    features = {
        "ids": random.choice([0, 1, 40, 70, 130, 299, -2], (size, 3)),
        "tags": tf.RaggedTensor.from_row_lengths(random.integers(9, size=lengths.sum()), lengths),
        "weights": tf.RaggedTensor.from_row_lengths(random.random(lengths.sum()), lengths),
    }
    return oracle.batched((features, random.normal(size=(size, 1))), 8)


class Ranker(keras.Model):
    """Has a shared table, a table of one row, a frozen one, pooled ones and a replicated one."""

    def __init__(self, **options):
        super().__init__()
        self.items = ShardedEmbedding(300, 4, name="items", **options)
        self.single = ShardedEmbedding(1, 2, **options)
        self.frozen = ShardedEmbedding(300, 1, trainable=False, **options)
        self.tags = ShardedEmbedding(9, 3, combiner="mean", **options)
        self.history_items = ShardedEmbedding(300, 2, combiner="sum", mask_zero=True, **options)
        self.stock = layers.Embedding(300, 2)
        self.top = keras.Sequential([layers.Dense(4, "tanh"), layers.Dense(1)])

    def features(self, x):
        ids = x["ids"]
        return [
            self.items(ids[:, 0]) * self.items(ids[:, 1]) * 20,
            self.single(ids[:, 0] * 0),
            self.frozen(ids[:, 1]),
            self.tags(x["tags"], x["weights"]),
            self.history_items(ids),
            self.stock(ids[:, 2]),
        ]

    def call(self, x):
        return self.top(ops.concatenate(self.features(x), 1))


class Chained(Ranker):
    """Computes IDs from embeddings."""

    def features(self, x):
        first = super().features(x)
        return [*first, self.items(ops.argmax(first[0], 1))]


class InBatchNegatives(Ranker):
    def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
        return ops.mean(ops.logsumexp(y_pred @ ops.transpose(y_pred), 1) - (y * y_pred)[:, 0])


class TwoUpdates(Ranker):
    def train_step(self, data):
        for _ in range(2):
            with tf.GradientTape() as tape:
                loss = ops.mean((self(data[0]) - data[1]) ** 2)
            self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {"last": loss}


MODELS = {kind.__name__: kind for kind in (Ranker, Chained, InBatchNegatives, TwoUpdates)}


def _as_reference(model, is_lazy):
    """Makes plain Keras sum repeated IDs, through dense gradients, and undo what a lazy update leaves out."""
    optimizer, apply = model.optimizer, model.optimizer.apply

    def dense_apply(gradients, variables):
        kept = []
        for gradient, variable in zip(gradients, variables, strict=True):
            if is_lazy and isinstance(gradient, tf.IndexedSlices) and variable is not model.stock.embeddings:
                counts = tf.math.bincount(tf.cast(gradient.indices, tf.int32), minlength=variable.shape[0])
                index = optimizer._get_variable_index(variable)
                state = (variable, optimizer._momentums[index], optimizer._velocities[index])
                kept += [(part, counts[:, None] > 0, tf.identity(part)) for part in state]
        pairs = zip(gradients, variables, strict=True)
        apply([g if v is model.stock.embeddings else tf.convert_to_tensor(g) for g, v in pairs], variables)
        for part, is_touched, before in kept:
            part.assign(tf.where(is_touched, part, before))

    if is_lazy:
        optimizer.build(model.trainable_variables)
    optimizer.apply = dense_apply


def run(
    strategy,
    model="Ranker",
    optimizer="adagrad",
    sharded=True,
    sums=True,
    **compile_options,
):
    """Returns the results of `fit`, `evaluate` and `predict`; without a strategy, those of the reference."""

    def build():
        built = MODELS[model](shard_over_workers=sharded, lazy=optimizer == "lazy")
        built.compile(OPTIMIZERS[optimizer](), "mse", **compile_options)
        if strategy is None and sums:
            built(next(iter(dataset()))[0])
            _as_reference(built, optimizer == "lazy")
        return built

    reasons = []
    listener = events.subscribe(
        lambda event, fields: event == "step_planned" and reasons.append(fields["reason"])
    )
    try:
        result = oracle.train(strategy, build, dataset())
        result["weights"].append(result.pop("model").predict(dataset(), verbose=0))
    finally:
        events.unsubscribe(listener)
    return {**result, "serial": list(filter(None, reasons))}


def on_workers(all_reduce=None, **options):
    keras.config.set_floatx("float64")
    return run(tfdist_ext.MultiWorkerMirroredStrategy(all_reduce=all_reduce), **options)
