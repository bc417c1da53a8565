"""The contract of `Storage` for each way in which workers divide a variable or its update."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext import layers
from tfdist_ext._src.sharding.storage import storages_of

pytestmark = pytest.mark.processes
GRADIENT = np.arange(512, dtype="float32").reshape(128, 4)
# The options of the strategy, the layer, and the shapes of a worker's value and of what it updates.
KINDS = {
    "Storage": ({}, keras.layers.Dense, (128, 4), (128, 4)),
    "RowsOverWorkers": (
        {},
        lambda n: layers.ShardedEmbedding(128, n, shard_over_workers=True),
        *[(64, 4)] * 2,
    ),
    "TensorSlices": ({"layout": tfdist_ext.Layout(tensor=2)}, layers.ColumnParallelDense, *[(128, 2)] * 2),
    "ShardedSlots": ({"shard_optimizer": True}, keras.layers.Dense, (128, 4), (64, 4)),
    "FullySharded": ({"shard_weights": True}, keras.layers.Dense, (64, 4), (64, 4)),
}


def update_once(kind):
    options, create, held, updated = KINDS[kind]
    with tfdist_ext.MultiWorkerMirroredStrategy(**options).scope():
        layer, optimizer = create(4), keras.optimizers.SGD(0.5, momentum=0.5)
        layer.build((None, 128))
        variable = layer.weights[0]
        optimizer.build([variable])
        (storage,) = storages_of([variable], optimizer)
        assert type(storage).__name__ == kind
        assert storage.local_part.shape == held
        with storage.showing_shard(0):
            assert variable.shape == held
        assert storage.part_of_sum(storage.as_summed(tf.constant(GRADIENT)), 0).shape == updated
        if storage.partition is not None:
            with pytest.raises(TypeError, match="Pass the Keras variable to the optimizer"):
                optimizer.apply([tf.constant(GRADIENT)], [storage.value])
        variable.assign(GRADIENT)
        optimizer.apply([tf.constant(GRADIENT)], [variable])
    return variable.numpy()


@pytest.mark.parametrize("kind", KINDS)
def test_the_parts_of_an_update_make_the_whole(worker_pool, kind):
    np.testing.assert_array_equal(worker_pool.run(update_once, kind=kind), [GRADIENT / 2] * 2)
