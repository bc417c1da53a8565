"""Variables on parameter servers that exceed the size of a message are read and assigned in slices."""

import pathlib
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint.long_jobs.scripts import servers
from tests.support.tiers import short
from tfdist_ext._src.base.compat import large_variables
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
KINDS = ["sharded table", "whole table", "partitioned"]


def new_model(strategy, kind, num_rows, width, optimizer):
    if kind == "sharded table":
        table = tfdist_ext.layers.ShardedEmbedding(num_rows, width, embeddings_initializer="zeros")
    else:
        table = keras.layers.Embedding(num_rows, width, embeddings_initializer="zeros")
    partitioner = tf.distribute.experimental.partitioners.MinSizePartitioner(128, strategy.num_ps)
    with mock.patch.object(
        strategy.extended.placer, "_partitioner", partitioner if kind == "partitioned" else None
    ):
        with strategy.scope():
            model = keras.Sequential([keras.Input((), dtype="int64"), table, keras.layers.Dense(1)])
            model.compile(optimizer(), "mse")
    return model


def use_whole_values(kind, folder):
    """Checks every way to read and assign all weights, and returns the bytes of the largest slice."""
    folder, ids, sizes = pathlib.Path(folder), np.arange(40), []
    original = tf.strided_slice

    def note_size(*arguments):
        part = original(*arguments)
        sizes.append(part.shape.num_elements() * part.dtype.size)
        return part

    def is_sliced(action):
        before = len(sizes)
        result = action()
        assert len(sizes) > before
        return result

    with (
        mock.patch.object(large_variables, "MAX_TRANSFER_BYTES", 100),
        mock.patch.object(tf, "strided_slice", note_size),
    ):
        model = new_model(servers(), kind, 40, 4, keras.optimizers.Adagrad)
        weights = [np.random.default_rng(0).normal(size=one.shape).astype("float32") for one in model.weights]
        is_sliced(lambda: model.set_weights(weights))
        np.testing.assert_equal(is_sliced(model.get_weights), weights)
        # No later epoch counts as better, so both callbacks keep the first.
        callbacks = [
            keras.callbacks.ModelCheckpoint(folder / "{epoch}.weights.h5", save_weights_only=True),
            keras.callbacks.EarlyStopping("loss", min_delta=1e9, patience=9, restore_best_weights=True),
        ]
        model.fit(ids, np.ones(40), batch_size=20, epochs=2, verbose=0, callbacks=callbacks)
        best, slot = model.get_weights(), is_sliced(model.optimizer.variables[2].numpy)
        assert (best[0] != weights[0]).all() and (slot > 0.1).all()
        model.set_weights(weights)
        is_sliced(lambda: model.load_weights(folder / "1.weights.h5"))
        np.testing.assert_equal(model.get_weights(), best)
        is_sliced(lambda: model.save(folder / "model.keras"))
        np.testing.assert_equal(keras.saving.load_model(folder / "model.keras").get_weights(), best)
        model.export(folder / "export", verbose=False)
        exported = tf.saved_model.load(folder / "export")
        served = exported.serve(ids)
        np.testing.assert_allclose(
            served, best[0] @ best[1] + best[2], atol=1e-6
        )  # Sums of 4 float32 products.
        model.weights[0].value.assign_add(np.ones((40, 4), "float32"))
        np.testing.assert_array_equal(model.weights[0].numpy(), best[0] + 1)
        model.weights[0][7:].assign(best[0][7:])
        num_slices = len(sizes)
        np.testing.assert_array_equal(model.weights[0][6:8], [best[0][6] + 1, best[0][7]])
        assert len(sizes) == num_slices
    return max(sizes)


@pytest.mark.parametrize("kind", short(["sharded table"], KINDS))
def test_with_a_lowered_limit(kind, chiefs, tmp_path):
    assert (
        chiefs.run(use_whole_values, num_workers=1, timeout_seconds=300, kind=kind, folder=str(tmp_path))[0]
        <= 100
    )


def export_a_lookup(folder):
    model = new_model(servers(), "partitioned", 40, 4, keras.optimizers.SGD)
    rows = np.arange(160, dtype="float32").reshape(40, 4)
    module = tf.Module()
    module.table = model.weights[0].value.assign(rows)
    module.serve = tf.function(lambda: (tf.gather(module.table, tf.constant([3, 30])), module.table[30]), [])
    tf.saved_model.save(module, folder)
    exported = tf.saved_model.load(folder)
    np.testing.assert_equal([one.numpy() for one in exported.serve()], [rows[[3, 30]], rows[30]])


@pytest.mark.full
def test_an_exported_lookup_reads_all_shards(chiefs, tmp_path):
    chiefs.run(export_a_lookup, num_workers=1, timeout_seconds=300, folder=str(tmp_path))


def use_shards_above_2_gib(kind, folder):
    strategy = tfdist_ext.ParameterServerStrategy(tfdist_ext.cluster.in_process(num_workers=1, num_ps=1))
    num_rows, last = 8_500_000, np.array([8_499_999])
    model = new_model(strategy, kind, num_rows, 64, keras.optimizers.SGD)
    weights = model.get_weights()
    weights[0][-1], weights[1][:] = 2.0, 1.0
    model.set_weights(weights)
    del weights
    assert model.predict(last, verbose=0).item() == 128 and model.get_weights()[0].sum() == 128
    manager = TrainingCheckpointManager(
        TrainingState(model, allow_missing=["input"]), f"{folder}/checkpoints"
    )
    manager.save(1, wait=True)
    model.save_weights(f"{folder}/model.weights.h5")
    model.weights[0][-1].assign(np.zeros(64, "float32"))
    model.load_weights(f"{folder}/model.weights.h5")
    model.export(f"{folder}/export", verbose=False)
    exported = tf.saved_model.load(f"{folder}/export")
    assert exported.serve(last).numpy().item() == 128


@pytest.mark.full
def test_above_2_gib(worker_pool, tmp_path):
    """Needs about 10 GiB of memory and 7 GiB of disk space."""
    arguments = {"kind": "whole table", "folder": str(tmp_path)}
    worker_pool.run(use_shards_above_2_gib, num_workers=1, fresh=True, timeout_seconds=900, **arguments)
