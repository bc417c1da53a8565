"""Jobs that save and restore sharded tables."""

import contextlib
import errno
import os
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint import failed_runs
from tfdist_ext._src.checkpoint.tensors import entries, server_tensors, shards, snapshot
from tfdist_ext._src.checkpoint.workers import relay
from tfdist_ext._src.sharding import initial_values
from tfdist_ext._src.sharding.variable import RowShardedVariable
from tfdist_ext._src.synchronous.sharded_variable import WorkerShardedVariable
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState
from tfdist_ext.layers import ShardedEmbedding

ROWS = 1501


@contextlib.contextmanager
def small_limits():
    """Makes the tables here count as large, with slices of 64 rows."""
    with (
        mock.patch.multiple(entries, SLICE_BYTES=768, MAX_WHOLE_BYTES=2000),
        mock.patch.object(snapshot, "SLICE_BYTES", 768),
        mock.patch.object(server_tensors, "SLICE_BYTES", 4000),
        mock.patch.object(relay, "_CHUNK_BYTES", 5000),
        mock.patch.object(initial_values, "LARGE_TABLE_BYTES", 2000),
    ):
        yield


@contextlib.contextmanager
def no_whole_tables():
    fail = mock.Mock(side_effect=AssertionError("A whole table was read or assigned."))
    with (
        mock.patch.multiple(RowShardedVariable, read_value=fail, split=fail),
        mock.patch.object(WorkerShardedVariable, "numpy", fail),
    ):
        yield


def dataset():
    random = np.random.default_rng(0)
    return oracle.batched((random.integers(ROWS, size=(24, 9)), random.random((24, 1), "float32")), 6)


def make_state(where="workers", num_shards=None, seed=1, rows=ROWS):
    """Returns the state of a model with a trained table, one of a single row, and a frozen one in float16."""
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if where == "workers" else None
    if where == "ps":
        strategy = tfdist_ext.ParameterServerStrategy(
            tfdist_ext.cluster.in_process(1, 2), update_policy=tfdist_ext.BoundedStaleness(0)
        )
    keras.utils.set_random_seed(seed)
    options = {"shard_over_workers": True, "num_shards": num_shards}
    with oracle.scope_of(strategy):
        ids = keras.Input((9,), dtype="int64")
        found = [
            ShardedEmbedding(rows, 3, name="items", **options)(ids % rows),
            ShardedEmbedding(1, 2, **options)(ids * 0),
            ShardedEmbedding(min(rows, 5), 1, dtype="float16", trainable=False, **options)(ids * 0),
        ]
        features = keras.layers.Flatten()(keras.layers.Concatenate()(found))
        model = keras.Model(ids, keras.layers.Dense(1)(features))
        model.compile(keras.optimizers.Adagrad(0.1), "mse")
    return TrainingState(model, dataset())


def values_of(state):
    return [np.asarray(v.numpy()) for v in [*state.model.weights, *state.model.optimizer.variables]]


def manager_of(state, folder, **options):
    """Opens a directory; `{rank}` in its name gives each worker a different one."""
    folder = folder.format(rank=state.participants.index)
    return TrainingCheckpointManager(state, folder, stop_on_sigterm=False, **options)


@small_limits()
def resume(folder, asynchronous=True, **options):
    """Returns the values after four steps, and after resuming another model from the second."""
    results = []
    for step in (None, 2):
        state = make_state(seed=step or 1, **options)
        manager = manager_of(state, folder, save=EverySteps(2), asynchronous=asynchronous)
        with no_whole_tables():
            manager.restore_or_initialize(step)
            state.model.fit(state.dataset, verbose=0, shuffle=False, callbacks=[manager.keras_callback()])
            assert all(piece.captured for piece in state.pieces())
        results.append(values_of(state))
    return results


@small_limits()
def carry(source, target, servers_see_files=True, **options):
    """Restores one directory, saves to another, and returns the values."""
    state, restore_on = make_state(seed=3, **options), shards._restore_on

    def blind(device, targets):
        if device != server_tensors.HERE:
            targets = [(s, [one._replace(prefix=f"{target}/absent") for one in some]) for s, some in targets]
        restore_on(device, targets)

    with no_whole_tables(), contextlib.ExitStack() as stack:
        if not servers_see_files:
            stack.enter_context(mock.patch.object(shards, "_restore_on", blind))
            stack.enter_context(mock.patch.object(server_tensors, "_writes_to", return_value=False))
        manager_of(state, source).restore_or_initialize()
        manager = manager_of(state, target)
        manager.restore_or_initialize()
        manager.save(wait=True)
        manager.wait()
        assert failed_runs.weights_not_finite(state.model) is None
    return values_of(state)


@small_limits()
def fail_second_save(folder, fault, rank):
    """Returns the error of the second of three saves."""
    state = make_state()
    manager = manager_of(state, folder)
    manager.restore_or_initialize()
    manager.save(1, wait=True)
    full = OSError(errno.ENOSPC, "No space left on device")
    patch = {
        "write": mock.patch.object(server_tensors, "_save", side_effect=full),
        "relay": mock.patch.object(relay, "open", side_effect=full, create=True),
        "exit": mock.patch.object(server_tensors, "_save", lambda *_: os._exit(1)),
    }[fault]
    with patch if state.participants.index == rank else contextlib.nullcontext():
        with pytest.raises(tfdist_ext.errors.CheckpointError) as raised:
            manager.save(2, wait=True)
    manager.save(3)
    manager.wait()
    return str(raised.value)


@small_limits()
@no_whole_tables()
def diverge_on_one_worker(folder):
    state = make_state()
    manager = manager_of(state, folder)
    manager.restore_or_initialize()
    manager.save(1)
    if state.participants.index == 1:
        shard = compat.stored(state.model.get_layer("items").embeddings).shard
        shard.assign(tf.tensor_scatter_nd_update(shard, [[700, 1]], [np.nan]))
    manager.save(2)
    reason = failed_runs.weights_not_finite(state.model)
    manager.failed(reason)
    manager.wait()
    return [reason, manager.steps()]
