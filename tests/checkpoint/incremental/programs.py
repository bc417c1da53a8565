"""Jobs whose tables change a little at each step, by updates, evictions and assignments."""

import contextlib
import functools
import pathlib
import random
import shutil
from unittest import mock

import keras
import numpy as np
import pytest

import tfdist_ext
from tests.layers.dynamic.programs import small_partitions
from tests.layers.embeddings import checkpoint_programs
from tests.layers.embeddings.checkpoint_programs import manager_of, values_of
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.checkpoint.format import chains
from tfdist_ext._src.checkpoint.tensors import row_changes
from tfdist_ext.checkpoint import LatestN, TrainingState
from tfdist_ext.errors import CheckpointCorruptError
from tfdist_ext.layers import DynamicEmbedding, ShardedEmbedding

ROWS = 1501


@contextlib.contextmanager
def small_limits():
    """Tracks the tables here, in several slices, pieces and chunks each, and computes in float64."""
    with (
        contextlib.ExitStack() as cleanup,
        checkpoint_programs.small_limits(),
        small_partitions(),
        mock.patch.multiple(row_changes, MIN_TRACKED_BYTES=300, PIECE_BYTES=90, _CHUNK_BYTES=1000),
        mock.patch.object(chains, "MAX_INCREMENTS", 5),
    ):
        cleanup.callback(keras.config.set_floatx, keras.config.floatx())
        keras.config.set_floatx("float64")
        yield


@functools.cache
def servers():
    cluster = tfdist_ext.cluster.in_process(1, 2)
    return tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.BoundedStaleness(0))


def make_state(where="one device", num_shards=None, seed=1):
    strategy = {"workers": tfdist_ext.MultiWorkerMirroredStrategy, "ps": servers}.get(where, lambda: None)()
    keras.utils.set_random_seed(seed)
    options = {"shard_over_workers": True, "num_shards": num_shards, "dtype": "float64"}
    with oracle.scope_of(strategy):
        ids = keras.Input((2,), dtype="int64")
        found = [
            ShardedEmbedding(ROWS, 3, name="items", **options)(ids % ROWS),
            DynamicEmbedding(24, 3, name="users", **options)(ids),
            keras.layers.Embedding(300, 3, name="plain", trainable=False, dtype="float64")(ids % 300),
        ]
        features = keras.layers.Flatten(dtype="float64")(keras.layers.Add(dtype="float64")(found))
        model = keras.Model(ids, keras.layers.Dense(1, dtype="float64")(features))
        model.compile(keras.optimizers.Adagrad(0.125), keras.losses.MeanSquaredError(dtype="float64"))
    return TrainingState(model, allow_missing=["input"])


def train(state):
    """Trains the next step, after which every third assigns rows from outside."""
    numbers = np.random.default_rng(state.step)
    batch = oracle.batched((numbers.integers(10**6, size=(6, 2)), numbers.random((6, 1))), 6)
    state.model.fit(batch, verbose=0, shuffle=False)
    state.step += 1
    for name in ("items", "plain") if state.step % 3 == 0 else ():
        table = state.model.get_layer(name).embeddings
        value = np.array(table.numpy())
        value[numbers.integers(len(value), size=4)] = numbers.normal(size=3)
        table.assign(value)


@functools.cache
def _reference():
    return make_state(), []


def uninterrupted(step):
    """Returns the values of one device that never saves."""
    state, values = _reference()
    while len(values) < step:
        train(state)
        values.append(values_of(state))
    return values[step - 1]


def assert_uninterrupted(values, step):
    # Shards sum in another order: float64 rounding, over a few dozen steps.
    for found, expected in zip(values, uninterrupted(step), strict=True):
        if expected.dtype.kind == "i":
            np.testing.assert_array_equal(found, expected)
        np.testing.assert_allclose(found, expected, rtol=0, atol=1e-11)


@small_limits()
def continue_chain(folder, asynchronous=True, **options):
    """Restores, and saves after each of two steps. Returns the values before and after."""
    state = make_state(**options)
    manager = manager_of(state, folder, incremental=True, asynchronous=asynchronous, keep=LatestN(1))
    with checkpoint_programs.no_whole_tables():
        manager.restore_or_initialize()
    before = values_of(state)
    for _ in range(2):
        train(state)
        with checkpoint_programs.no_whole_tables():
            manager.save()
    manager.wait()
    return before, values_of(state)


def damage(folder, dice):
    """Returns whether every restore must notice it. A flipped bit may be in a value that a later link replaces."""
    kind = dice.choice(["folder", "missing", "short", "manifest", "bit"])
    files = sorted(folder.glob("state.data-*" if kind == "bit" else "state.*"))
    if kind == "folder" or not files:
        shutil.rmtree(folder)
        return True
    file = folder / "manifest.json" if kind == "manifest" else dice.choice(files)
    data = bytearray(file.read_bytes())
    if kind == "bit":
        data[dice.randrange(len(data))] ^= 1
    file.write_bytes(data if kind == "bit" else data[:-9])
    if kind == "missing":
        file.unlink()
    return kind != "bit"


@small_limits()
def random_history(folder, seed, num_actions, jobs):
    """Interleaves steps, saves, damage and restores by other jobs. Returns how often each thing happened."""
    dice, states = random.Random(seed), [make_state(**job) for job in jobs]
    saved, broken, flipped = {}, set(), set()
    seen = dict.fromkeys(["full", "incremental", "restores", "fallbacks", "evictions"], 0)

    def start(state):
        options = {"keep": LatestN(dice.randint(1, 3)), "asynchronous": dice.random() < 0.5}
        return state, manager_of(state, folder, incremental=True, **options)

    def chain_of(record):
        return {record.name, *saved[record.name][1]}

    def save():
        manager.save()
        manager.wait()
        records = manager.directory.records()
        (new,) = (record for record in records if record.name not in saved)
        saved[new.name] = values_of(state), new.bases
        seen["incremental" if new.bases else "full"] += 1
        assert not chain_of(new) & broken
        names = {record.name for record in records} | broken
        assert all(chain_of(record) <= names for record in records if not chain_of(record) & broken)

    state, manager = start(states[0])
    train(state)
    save()
    turns = dice.choices(
        ["step", "save", "damage", "restore", "damage restore"], [7, 7, 1, 2, 1], k=num_actions
    )
    for action in " ".join(turns).split():
        records = manager.directory.newest_first()
        if action == "step":
            train(state)
        elif action == "save":
            save()
        elif action == "damage":
            if intact := [record for record in records if record.name not in broken | flipped]:
                record = dice.choice(intact[: dice.choice([1, 3, 99])])
                (broken if damage(pathlib.Path(record.path), dice) else flipped).add(record.name)
        elif usable := [record for record in records if not chain_of(record) & broken]:
            if all(chain_of(record) & flipped for record in usable):
                continue
            state, manager = start(dice.choice(states))
            name = pathlib.Path(manager.restore_or_initialize().path).name
            newer = usable[: [record.name for record in usable].index(name)]
            assert all(chain_of(record) & flipped for record in newer)
            np.testing.assert_equal(values_of(state), saved[name][0])
            seen["restores"] += 1
            seen["fallbacks"] += name != max(saved, key=list(saved).index)
        elif records:
            with pytest.raises(CheckpointCorruptError, match="None of the checkpoints"):
                manager.restore_or_initialize()
        assert_uninterrupted(values_of(state), state.step)
    return seen | {"evictions": int(state.model.get_layer("users").statistics()["evictions"])}


def history_on_servers(where, **options):
    servers()
    return random_history(num_actions=120, **options)
