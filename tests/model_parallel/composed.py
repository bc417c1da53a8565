"""Pipelined models with tensor-parallel layers, for the programs of `pipelines`."""

import functools
from unittest import mock

import keras
from keras import layers, ops

from tests.model_parallel import pipelines, programs
from tests.model_parallel.pipelines import Apply, around, dense, embedding
from tests.model_parallel.programs import LENGTH, VOCABULARY, WIDTH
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


def rematerialized():
    inner = keras.Sequential([keras.Input((LENGTH, WIDTH)), *pair()])
    return Apply(lambda self, x: keras.remat(self.inner)(x), inner)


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
    "rematerialized": (
        lambda: around(rematerialized(), rematerialized(), mask_zero=False),
        {"stages": [2, 2]},
    ),
    "random": (lambda: around(Block(0.3), layers.BatchNormalization(), Block(0.3)), {"stages": [3, 2]}),
}


def run(strategy, program="run", **options):
    with mock.patch.object(pipelines, "MODELS", MODELS):
        return vars(pipelines)[program](strategy, **options)


def on_workers(strategy, **options):
    return run(programs.strategy_of(**strategy), **options)
