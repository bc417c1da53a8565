"""Pipelined models, and programs that run them on one device or, through `on_workers`, under a layout."""

import os
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import programs
from tests.synchronous.model_parallel.programs import LENGTH, VOCABULARY, WIDTH
from tfdist_ext import PeerLostError, PipelineModel, events
from tfdist_ext._src.cluster.run_records.recording.listener import LISTENER
from tfdist_ext.layers import VocabularyParallelEmbedding


class Block(keras.Layer):
    def __init__(self, **kwargs):
        super().__init__(**kwargs)
        self.supports_masking = True
        self.norm, self.attention = layers.LayerNormalization(), layers.MultiHeadAttention(2, 3)
        self.hidden, self.out = layers.Dense(9, "gelu"), layers.Dense(WIDTH)

    def build(self, shape):
        pass

    def call(self, x):
        normal = self.norm(x)
        x += self.attention(normal, normal, use_causal_mask=True)
        return x + self.out(self.hidden(x))


class Apply(keras.Layer):
    """Calls `function(self, x)`, with a sublayer and scalar state."""

    def __init__(self, function, inner=None):
        super().__init__()
        self.function, self.inner, self.supports_masking = function, inner, True

    def build(self, shape):
        self.gain = self.add_weight(shape=(), initializer="ones")
        self.calls = self.add_weight(shape=(2,), initializer="zeros", trainable=False)
        self.calls.assign([3, 4])

    def call(self, x, training=False):
        if training:
            self.calls.assign_add(ops.ones(2))
        return self.function(self, x)


def embedding(kind=VocabularyParallelEmbedding, **options):
    # With Keras' own layer, Adam on one device would not sum the gradients of repeated IDs.
    return kind(VOCABULARY, WIDTH, "normal", **{"mask_zero": True, **options})


def dense(**options):
    return layers.Dense(WIDTH, "tanh", **options)


def around(*blocks, **options):
    return [keras.Input((LENGTH,), dtype="int64"), embedding(**options), *blocks, layers.Dense(VOCABULARY)]


def penalty(reduce):
    return Apply(lambda self, x: self.add_loss(0.01 * reduce(x * x)) or x * self.gain)


def tied():
    table = embedding()
    return [table, dense(), Apply(lambda self, x: ops.matmul(x, ops.transpose(self.inner.embeddings)), table)]


def functional():
    x = keras.Input((LENGTH, WIDTH))
    return keras.Model(x, layers.add([x, dense()(x)]))


# By name: the blocks, and the arguments of the model.
MODELS = {
    "transformer": (lambda: around(Block(), Block()), {}),
    "dense": (lambda: around(dense(), dense()), {}),
    "sparse": (lambda: around(dense(), kind=layers.Embedding), {}),
    "gpipe": (lambda: around(dense(), mask_zero=False), {"schedule": "gpipe"}),
    "regularized": (
        lambda: around(
            dense(kernel_regularizer="l2", activity_regularizer="l1"),
            *map(penalty, (ops.sum, ops.mean, ops.sum)),
            dense(bias_regularizer="l2"),
        ),
        {"stages": [3, 4]},
    ),
    "nested": (
        lambda: around(
            Apply(lambda self, x: {"a": x, "b": (x, ops.argmax(x, -1)), "unused": x * self.gain}),
            Apply(lambda _, x: x["a"] * x["b"][0] + ops.one_hot(x["b"][1], WIDTH)),
            mask_zero=False,
        ),
        {"stages": [2, 2]},
    ),
    "frozen": (lambda: around(dense(), trainable=False), {"stages": [1, 2]}),
    "frozen last": (lambda: [*around(), layers.Dense(VOCABULARY, trainable=False)], {"stages": [2, 1]}),
    "tied": (tied, {"stages": [2, 1]}),
    "functional": (lambda: around(functional(), functional()), {}),
    "recurrent": (lambda: around(layers.GRU(4, return_sequences=True)), {"stages": [2, 1]}),
    "dropout": (
        lambda: around(layers.Dropout(0.3), dense(), layers.Dropout(0.3, noise_shape=[1])),
        {"stages": [2, 3]},
    ),
    "random": (
        lambda: around(layers.Dropout(0.3), dense(), layers.BatchNormalization(), layers.Dropout(0.3)),
        {"stages": [3, 3]},
    ),
}


def compiled(model="dense", optimizer="adam", reduction="sum_over_batch_size", policy=None, **options):
    if policy:
        keras.config.set_dtype_policy(policy)
    blocks, arguments = MODELS[model]
    built = PipelineModel(blocks(), num_micro_batches=3, **arguments)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True, reduction=reduction)
    built.compile(programs.OPTIMIZERS[optimizer](), loss, weighted_metrics=["accuracy"], **options)
    return built


def run(strategy, weighted=False, static=False, **options):
    """Returns the results of `fit`, `evaluate` and `predict`, and the `pipeline_timed` events."""
    data, timed = programs.dataset(), []
    if weighted:
        data = data.map(lambda x, y: (x, y, tf.cast(y % 3, tf.float64)))
    if static:
        data = data.unbatch().batch(6, drop_remainder=True).apply(tf.data.experimental.assert_cardinality(2))
    listener = events.subscribe(
        lambda event, fields: event == "pipeline_timed" and timed.append(dict(fields))
    )
    try:
        result = oracle.train(strategy, lambda: compiled(**options), data)
    finally:
        events.unsubscribe(listener)
    model = result.pop("model")
    result["weights"].append(model.predict(data, verbose=0).astype("float64"))
    return {**result, "timed": timed, "num_weights": programs.local_elements(model.weights)}


def recorded(strategy):
    records = []
    LISTENER.add_receiver(records.append)
    oracle.train(strategy, compiled, programs.dataset(), evaluates=False)
    LISTENER.remove_receiver(records.append)
    return records


def resume(strategy, **options):
    with mock.patch.object(programs, "compiled", compiled):
        return programs.resume(strategy, **options)


def two_outputs(strategy):
    """Trains on arrays, with two losses that have different denominators."""

    def create():
        model = PipelineModel([*around(mask_zero=False)[1:], Apply(lambda self, x: (x, x * self.gain))])
        losses = [keras.losses.SparseCategoricalCrossentropy(True, ignore_class=label) for label in (0, 1)]
        model.compile("sgd", losses)
        return model

    data = programs.dataset().take(2).map(lambda x, y: (x, (y, y)))
    result = oracle.train(strategy, create, data)
    model, (x, y) = result.pop("model"), next(data.as_numpy_iterator())
    result["weights"] += [np.array(model.train_on_batch(x, y)), *model.predict(x, batch_size=3, verbose=0)]
    return result


def save_and_load(strategy, path):
    """Returns the outputs of a model that `predict` builds, of a direct call, and of the reloaded model."""
    keras.utils.set_random_seed(5)
    x, _ = next(programs.dataset().as_numpy_iterator())
    with oracle.scope_of(strategy):
        with keras.StatelessScope():
            model = PipelineModel(around(functional(), functional()))
        unbuilt = PipelineModel(around(dense())[1:])
    outputs = [unbuilt.predict(x, verbose=0), model(x).numpy()]
    for one in (unbuilt, model):
        one.save(path)
        with oracle.scope_of(strategy):
            loaded = keras.models.load_model(path)
        outputs.append(loaded.predict(x, verbose=0))
    return outputs


class CustomStep(PipelineModel):
    def train_step(self, data):
        return super().train_step(data)


def reject(strategy):
    """Checks that every unsupported model raises its error before the first update."""

    def pair(block, kind=PipelineModel):
        return kind([keras.Input((WIDTH,)), dense(), block])

    @tfdist_ext.batch.per_example
    def padded(x):
        return tf.ensure_shape(tf.RaggedTensor.from_tensor(x, padding=0).to_tensor(), [None, WIDTH])

    def untracked():
        first = dense()
        return PipelineModel([first, Apply(lambda _, x: x + first.bias)])

    cases = [
        ("PipelineModel`.*shard_weights=True", lambda: pair(dense(), keras.Sequential), {}),
        ("cannot form 2 stages", lambda: PipelineModel([dense()]), {}),
        ("must have 2 entries", lambda: PipelineModel([dense(), dense()], stages=[2]), {}),
        ("overrides `train_step`", lambda: pair(dense(), CustomStep), {}),
        ("synchronized=True", lambda: pair(layers.BatchNormalization(synchronized=True)), {}),
        ("statistics of each micro-batch", lambda: pair(layers.BatchNormalization()), {}),
        (r"pipelines.py:\d+ pads to the longest", lambda: pair(layers.Lambda(padded, (WIDTH,))), {}),
        ("assigns the trainable", lambda: pair(layers.SpectralNormalization(dense())), {}),
        ("combines the examples", lambda: pair(layers.Lambda(lambda x: x - ops.mean(x, 0))), {}),
        ("depends on other examples", lambda: pair(layers.Softmax(axis=0)), {}),
        ("combines the examples", lambda: pair(dense()), {"loss": "dice"}),
        ("combines the examples", lambda: pair(dense()), {"metrics": [lambda y, p: ops.max(p)]}),
        ("not reduced", lambda: pair(dense()), {"loss": keras.losses.Huber(reduction=None)}),
        ("stage 1 reads", untracked, {}),
        (
            "stateful random operation",
            lambda: pair(layers.Lambda(lambda x: tf.nn.dropout(x, 0.5, seed=1))),
            {},
        ),
    ]
    for message, create, options in cases:
        with strategy.scope():
            model = create()
            model.compile("sgd", **{"loss": "mse", **options})
        with pytest.raises((ValueError, NotImplementedError), match=message):
            model.fit(np.ones((4, WIDTH)), np.ones((4, WIDTH)), verbose=0)
        assert model.optimizer.iterations.numpy() == 0


def lose_worker(strategy, path):
    """Exits the last stage in the middle of a step; the first stage writes its error to a file."""

    def exit_process(x):
        if tf.executing_eagerly():
            os._exit(0)
        return x

    with strategy.scope():
        model = PipelineModel([dense(), layers.Lambda(exit_process)])
        model.compile("sgd", "mse", run_eagerly=strategy.process_group.rank == 1)
    try:
        model.fit(np.ones((8, WIDTH)), np.ones((8, WIDTH)), verbose=0)
    except PeerLostError as error:
        with open(path, "w") as file:
            file.write(f"{error.task} {error.collective}")


def on_workers(strategy, program="run", **options):
    return globals()[program](programs.strategy_of(**strategy), **options)
