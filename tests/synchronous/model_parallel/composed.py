"""Pipelined models with tensor-parallel layers, for the programs of `pipelines`."""

import collections
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops

from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import pipelines, programs
from tests.synchronous.model_parallel.pipelines import Apply, around, dense, embedding
from tests.synchronous.model_parallel.programs import LENGTH, VOCABULARY, WIDTH
from tfdist_ext import PipelineModel
from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import initial_values
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext.collectives import ProcessGroup
from tfdist_ext.layers import ColumnParallelDense, HeadParallelAttention, RowParallelDense


class Block(pipelines.Block):
    """A transformer block, with sizes that two workers do not divide."""

    def __init__(self, dropout=0.0, **kwargs):
        super().__init__(**kwargs)
        self.attention = HeadParallelAttention(3, 2, dropout=dropout)
        self.hidden, self.out = ColumnParallelDense(9, "gelu"), RowParallelDense(WIDTH)


def pair(**options):
    return [ColumnParallelDense(9, "tanh", **options), RowParallelDense(WIDTH, **options)]


def tied():
    table = embedding()
    return [table, *pair(), dense(), Apply(lambda self, x: self.inner(x * self.gain, reverse=True), table)]


def functional():
    x = keras.Input((LENGTH, WIDTH))
    column, row = pair()
    return keras.Model(x, layers.add([x, row(column(x))]))


def gathered():
    """The first stage ends, and the second begins, with a split tensor. The normalization needs it whole."""
    column, row = pair()
    return around(ColumnParallelDense(5), layers.LayerNormalization(), column, row, ColumnParallelDense(4))


# By name: the blocks, and the arguments of the model.
MODELS = {
    "dense": (lambda: around(*pair(), *pair()), {"stages": [3, 3]}),
    "transformer": (lambda: [*around(Block(), Block())[:-1], ColumnParallelDense(VOCABULARY)], {}),
    "tied": (tied, {"stages": [3, 2]}),
    "gathered": (gathered, {"stages": [4, 3], "schedule": "gpipe"}),
    "functional": (lambda: around(functional(), functional()), {}),
    "regularized": (
        lambda: around(
            *pair(kernel_regularizer="l2", activity_regularizer="l1"),
            pipelines.penalty(ops.mean),
            *pair(bias_regularizer="l2"),
            embeddings_regularizer="l2",
        ),
        {"stages": [4, 3]},
    ),
    "plain first": (lambda: around(*pair(), kind=layers.Embedding), {"stages": [1, 3]}),
    "frozen": (lambda: around(*pair(trainable=False), *pair(), trainable=False), {"stages": [3, 3]}),
    "random": (lambda: around(Block(0.3), layers.BatchNormalization(), Block(0.3)), {"stages": [3, 2]}),
}


@mock.patch.object(pipelines, "MODELS", MODELS)
def compiled():
    return pipelines.compiled()


@mock.patch.object(pipelines, "MODELS", MODELS)
def run(strategy, program="run", **options):
    return vars(pipelines)[program](strategy, **options)


def shard_shapes():
    """Returns the shape of this worker's shard of each weight."""
    with programs.strategy_of(tensor=2, pipeline=2).scope():
        model = PipelineModel([keras.Input((LENGTH,), dtype="int64"), *tied()], stages=[3, 2])
    return [list(storage_of(weight).local_part.shape) for weight in model.weights]


def files(folder, **arguments):
    """Returns the outputs of a trained model, and of the model that is loaded from its file, after more training."""
    strategy, (x, y) = (
        programs.strategy_of(**arguments) if arguments else None,
        next(iter(programs.dataset())),
    )
    keras.utils.set_random_seed(5)
    with oracle.scope_of(strategy):
        model = PipelineModel(around(functional(), *pair(), mask_zero=False), stages=[2, 3])
        model.compile("adam", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    model.set_weights([weight + 0.1 for weight in model.get_weights()])
    model.train_on_batch(x, y)
    model.save(f"{folder}/model.keras")
    model.export(f"{folder}/export", verbose=False, input_signature=[tf.TensorSpec([None, LENGTH], tf.int64)])
    with oracle.scope_of(strategy):
        loaded = keras.saving.load_model(f"{folder}/model.keras")
    loaded.train_on_batch(x, y)
    return [model(x).numpy(), loaded.predict(x, verbose=0)]


def deferred(**arguments):
    """Returns the predictions of two models that share blocks, whose weights are initialized late and in chunks."""
    strategy, (x, _) = (
        programs.strategy_of(**arguments) if arguments else None,
        next(iter(programs.dataset())),
    )
    keras.utils.set_random_seed(5)
    with (
        oracle.scope_of(strategy),
        compat.replaced(initial_values, LARGE_TABLE_BYTES=0),
        keras.StatelessScope(),
    ):
        blocks = around(functional(), *pair(), mask_zero=False)
        models = [PipelineModel(blocks[:end], stages=[2, end - 3]) for end in (6, 5)]
    return [model.predict(x, verbose=0) for model in models]


def collectives_of_a_step():
    """Returns the number of tensor-parallel collectives by name."""
    strategy, counts = programs.strategy_of(tensor=2, pipeline=2), collections.Counter()
    with strategy.scope():
        model = PipelineModel([keras.Input((LENGTH, WIDTH)), Block(0.1), Block(0.1)], num_micro_batches=3)
        model.compile("sgd", "mse")

    def submit(kind, name, *rest):
        if name.startswith("tensor parallel/"):
            counts[name.split("/")[1].split()[0]] += 1
        return ProcessGroup._submit(strategy.process_group, kind, name, *rest)

    with compat.replaced(strategy.process_group, _submit=submit):
        model.train_on_batch(np.ones((4, LENGTH, WIDTH)), np.ones((4, LENGTH, WIDTH)))
    return dict(counts)


def reject():
    """Checks that every worker raises the error of an unsupported model before the first update."""

    def nested():
        inner = keras.Sequential([keras.Input((WIDTH,)), *pair()])
        return [Apply(lambda self, x: tf.cond(self.gain > 0, lambda: self.inner(x), lambda: x), inner)]

    strategy = programs.strategy_of(tensor=2, pipeline=2)
    for message, create, optimizer in [
        ("no tensor-parallel weights.*shard_weights=True", lambda: [dense()], "sgd"),
        ("`Lamb` may use norms", pair, "lamb"),
        ("is used inside `tf.cond`", nested, "sgd"),
    ]:
        with strategy.scope():
            model = PipelineModel([keras.Input((WIDTH,)), dense(), *create()])
            model.compile(optimizer, "mse")
        with pytest.raises((ValueError, NotImplementedError), match=message):
            model.fit(np.ones((4, WIDTH)), np.ones((4, WIDTH)), verbose=0)
        assert model.optimizer.iterations.numpy() == 0


def on_workers(strategy, **options):
    return run(programs.strategy_of(**strategy), **options)
