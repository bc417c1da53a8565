"""Slices of every kind of sharded variable can be assigned. The right values are those of NumPy."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint.long_jobs.scripts import servers
from tests.support.tiers import short
from tfdist_ext import layers
from tfdist_ext._src.base import compat

pytestmark = pytest.mark.processes
KEYS = [np.s_[3:], np.s_[-1], np.s_[1, 2], np.s_[:, 1:3], np.s_[..., 0], np.s_[::-2, None], np.s_[2:2]]
KINDS = ["shard_weights", "over workers", "tensor", "pipeline", "mirrored"]


def new_strategy(kind):
    if kind == "parameter servers":
        return servers()
    if kind in ("tensor", "pipeline"):
        return tfdist_ext.MultiWorkerMirroredStrategy(layout=tfdist_ext.Layout(**{kind: 2}))
    return tfdist_ext.MultiWorkerMirroredStrategy(shard_weights=kind == "shard_weights")


def new_model(kind):
    table, first, second = keras.layers.Embedding(10, 5), keras.layers.Dense(8), keras.layers.Dense(4)
    if kind in ("over workers", "parameter servers"):
        table = layers.ShardedEmbedding(10, 5, shard_over_workers=True)
    elif kind == "tensor":
        table = layers.VocabularyParallelEmbedding(10, 5)
        first, second = layers.ColumnParallelDense(8), layers.RowParallelDense(4)
    parts = [keras.Input((), dtype="int64"), table, first, second]
    return tfdist_ext.PipelineModel(parts) if kind == "pipeline" else keras.Sequential(parts)


def assign_slices(kind):
    """Checks all matrices of a model and its optimizer, and returns how many of them are sharded."""
    strategy, rng = new_strategy(kind), np.random.default_rng(0)
    halves = tf.distribute.experimental.partitioners.FixedShardsPartitioner(2)
    with strategy.scope(), compat.replaced(getattr(strategy.extended, "placer", halves), _partitioner=halves):
        model, optimizer = new_model(kind), keras.optimizers.SGD(momentum=0.5)
        optimizer.build(model.trainable_weights)
    matrices = [one for one in [*model.weights, *optimizer.variables] if len(one.shape) == 2]
    for variable in matrices:
        expected = np.array(variable.numpy())
        for key in KEYS:
            expected[key] = rng.normal(size=expected[key].shape)
            variable[key].assign(expected[key])
            np.testing.assert_array_equal(variable.numpy(), expected, f"{variable.path}[{key}]")
        if kind == "mirrored":
            np.testing.assert_array_equal(variable.value.values[1], expected)
        else:
            variable.value.scatter_add(tf.IndexedSlices(tf.ones((2, variable.shape[1])), tf.constant([0, 4])))
            expected[[0, 4]] += 1
            np.testing.assert_array_equal(variable.numpy(), expected)
    return sum(isinstance(compat.stored(one), compat.ShardedVariable) for one in matrices)


@pytest.mark.parametrize("kind", short(["shard_weights", "mirrored"], KINDS))
def test_workers(kind, worker_pool):
    found = worker_pool.run(
        assign_slices, devices=2 if kind == "mirrored" else 1, timeout_seconds=240, kind=kind
    )
    assert found == [{"over workers": 2, "mirrored": 0}.get(kind, 6)] * 2


@pytest.mark.full
def test_parameter_servers(chiefs):
    assert chiefs.run(assign_slices, num_workers=1, timeout_seconds=240, kind="parameter servers") == [6]
