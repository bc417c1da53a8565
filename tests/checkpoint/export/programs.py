"""A model with every kind of table and input, and its export after training under each strategy."""

import contextlib
import json
import pathlib
import subprocess
import sys
import types
from unittest import mock

import keras
import numpy as np
import tensorflow as tf
from keras import layers

import tfdist_ext
from tests.layers.dynamic.programs import small_partitions
from tests.layers.embeddings import checkpoint_programs
from tests.parameter_server.in_process import models
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.checkpoint.export import building, bundle
from tfdist_ext._src.sharding import variable
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState, export_model
from tfdist_ext.layers import DynamicEmbedding, ShardedEmbedding

NUM_ROWS, WIDTH = 700, 4


@contextlib.contextmanager
def small_limits():
    """Divides the tables here into many slices, chunks and files, and leaves them unallocated."""
    with (
        checkpoint_programs.small_limits(),
        mock.patch.object(variable, "CHUNK_BYTES", 1000),
        mock.patch.object(bundle, "_FILE_BYTES", 2000),
        mock.patch.object(building, "_MAX_ALLOCATED_ELEMENTS", 100),
    ):
        yield


@small_partitions(16)
def ranker(**options):
    inputs = {
        "user": keras.Input((), dtype="int64", name="user"),
        "history": keras.Input((3,), dtype="int64", name="history"),
        "weights": keras.Input((3,), name="weights"),
        "word": keras.Input((), dtype="string", name="word"),
    }
    items = ShardedEmbedding(NUM_ROWS, WIDTH, combiner="mean", mask_zero=True, name="items", **options)
    words = layers.StringLookup(vocabulary=["w1", "w2"], name="vocabulary")(inputs["word"])
    rows = [
        layers.Embedding(3, 1, name="known")(words),
        layers.Embedding(NUM_ROWS, WIDTH, name="plain")(inputs["user"]),
        ShardedEmbedding(NUM_ROWS, WIDTH, name="users", **options)(inputs["user"]),
        items(inputs["history"], inputs["weights"]),
        items(inputs["history"]),
        DynamicEmbedding(128, WIDTH, min_count=2, name="words", **options)(inputs["word"]),
        DynamicEmbedding(64, WIDTH, combiner="sum", name="raw", num_shards=1, **options)(inputs["history"]),
    ]
    joined = layers.BatchNormalization(name="norm")(layers.Concatenate(name="rows")(rows))
    return keras.Model(inputs, layers.Dense(1, name="top")(layers.Dropout(0.0)(joined)))


def examples(seed=0, size=96):
    random = np.random.default_rng(seed)
    features = {
        "user": random.integers(-NUM_ROWS, NUM_ROWS, size),
        "history": random.integers(100, size=(size, 3)) * 7,
        "weights": random.random((size, 3)).astype(keras.config.floatx()),
        "word": np.char.mod("w%d", random.integers(60, size=size)).astype(bytes),
    }
    return features, random.random((size, 1))


def save(model, folder, step=1):
    with small_limits():
        manager = TrainingCheckpointManager(TrainingState(model, allow_missing=["input"]), folder)
        if model.distribute_strategy.num_replicas_in_sync > 1:
            manager.restore_or_initialize()
        manager.save(step)
        manager.wait()
    return model


def export(model, directory, destination, **options):
    """Returns the loaded export."""
    with small_limits():
        export_model(model, directory, destination, **options)
    loaded = tf.saved_model.load(str(destination))
    # A function does not keep the variables of its SavedModel alive.
    return types.SimpleNamespace(serve=lambda *arguments: loaded.serve(*arguments), tables=loaded.tables)


def train_and_export(folder, where):
    """Trains, saves, and exports in both ways. Returns the predictions before and after the exports, and the step."""
    keras.config.set_floatx("float64")
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if where == "workers" else None
    strategy = models.strategy([1, 2], "bounded 0") if where == "ps" else strategy
    with oracle.scope_of(strategy):
        model = ranker(shard_over_workers=True)
        model.compile(keras.optimizers.Adagrad(0.1), "mse")
    model.fit(oracle.batched(examples(), 12), verbose=0, shuffle=False)
    request = oracle.batched(examples(1), 96)
    before = save(model, f"{folder}/checkpoints", 8).predict(request, verbose=0)
    with small_limits(), checkpoint_programs.no_whole_tables(), oracle.scope_of(strategy):
        step = export_model(model, f"{folder}/checkpoints", f"{folder}/trained")
        export_model(ranker, f"{folder}/checkpoints", f"{folder}/int8", table_dtype="int8")
    model.export(f"{folder}/keras", verbose=False)
    occupied = [model.get_layer(name).statistics()["occupied"] for name in ("words", "raw")]
    return {"before": before, "after": model.predict(request, verbose=0), "step": step, "occupied": occupied}


def served_by_plain_tensorflow(folders, request):
    for folder in folders:
        np.savez(f"{folder}.npz", **request)
    command = [sys.executable, str(pathlib.Path(__file__).with_name("serve.py")), *map(str, folders)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout)
