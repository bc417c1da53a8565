"""Models with the same tables in a collection or in a layer each, whose values follow from table names and IDs."""

import contextlib
import zlib
from unittest import mock

import keras
import numpy as np

import tfdist_ext
from tests.checkpoint.export.programs import small_limits
from tests.layers.dynamic.programs import small_partitions
from tests.layers.embeddings.checkpoint_programs import no_whole_tables
from tests.parameter_server.in_process import models
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.checkpoint.tensors import row_changes
from tfdist_ext._src.sharding.members import members_of
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState, warm_start
from tfdist_ext.layers import DynamicEmbedding, EmbeddingCollection, ShardedEmbedding, TableConfig

WIDTH = 3
FIXED = {"b": 300, "c": 7, "d": 130}
TABLES = {**FIXED, "raw_b": 100, "raw_c": 20, "raw_d": 70}
# In each stack, one table is new, one has grown, one has only moved, and one is gone.
CHANGED = {"a": 33, "b": 340, "c": 7, "raw_a": 40, "raw_b": 170, "raw_c": 20}
RAW_IDS = np.array([0, -1, 5, 77, 2**40, 2**62, -(2**61), *range(100, 108)])


@contextlib.contextmanager
def limits():
    with small_limits(), small_partitions(16), mock.patch.object(row_changes, "MIN_TRACKED_BYTES", 1000):
        yield


def build(sizes=TABLES, *, as_layers=False, frozen=(), optimizer="adagrad", name="features"):
    """Returns a model whose output is the concatenated rows. Tables named `raw_...` take raw IDs."""
    inputs, tables, rows = {n: keras.Input((), dtype="int64", name=f"{n}_id") for n in sizes}, {}, []
    for n, size in sizes.items():
        raw = {"min_count": 2} if n.startswith("raw") else {}
        tables[n] = TableConfig(
            size, WIDTH, initializer="ones", raw_ids=bool(raw), trainable=n not in frozen, **raw
        )
        if as_layers:
            kind = DynamicEmbedding if raw else keras.layers.Embedding if n == "c" else ShardedEmbedding
            rows.append(kind(size, WIDTH, embeddings_initializer="ones", name=n, **raw)(inputs[n]))
    joined = (
        keras.ops.concatenate(rows, 1)
        if rows
        else EmbeddingCollection(tables, concatenate=True, name=name)(inputs)
    )
    model = keras.Model({one.name: one for one in inputs.values()}, joined)
    model.compile(optimizer, "mse")
    model.optimizer.build(model.trainable_variables)
    return model


def vectors(table, ids):
    """Returns integers that float16 can represent."""
    return (np.asarray(ids)[:, None] % 499 + zlib.crc32(table.encode()) % 997 + np.arange(WIDTH) + 2).astype(
        "float32"
    )


def slots_of(model):
    return zip(model.trainable_variables, model.optimizer.variables[2:], strict=True)


def filled(sizes=TABLES, **options):
    """Returns a model with `vectors`, the negative one of ID 0 as a fallback, and slots that equal their variables."""
    model = build(sizes, **options)
    for name, size in sizes.items():
        ids = RAW_IDS if name.startswith("raw") else np.arange(size)
        if not options.get("as_layers"):
            model.layers[-1].assign(name, ids, vectors(name, ids))
        elif name.startswith("raw"):
            model.get_layer(name).assign(ids, vectors(name, ids))
        else:
            model.get_layer(name).set_weights([vectors(name, ids)])
    for variable, slot in slots_of(model):
        if variable.name == "fallback":
            names = members_of(variable).names if members_of(variable) else variable.path.split("/")[-2:-1]
            variable.assign(np.reshape([-vectors(name, [0]) for name in names], variable.shape))
        slot.assign(np.abs(variable.numpy()))
    return model


def request(sizes):
    """Returns every fixed ID, every assigned raw ID, and an unknown one."""
    return {
        f"{n}_id": np.resize([*RAW_IDS, 9] if n.startswith("raw") else np.arange(size), 340)
        for n, size in sizes.items()
    }


def expected(sizes, loaded):
    """Returns the output for `request`, given the saved sizes of the loaded tables."""
    columns = []
    for name, ids in zip(sizes, request(sizes).values(), strict=True):
        if name.startswith("raw"):
            columns.append(
                np.where(ids[:, None] == 9, -vectors(name, [0]), vectors(name, ids)) * (name in loaded)
            )
        else:
            columns.append(np.where(ids[:, None] < loaded.get(name, 0), vectors(name, ids), 1))
    return np.concatenate(columns, 1)


def assert_loaded(model, sizes, loaded=TABLES, slots=True):
    np.testing.assert_array_equal(model(request(sizes)), expected(sizes, loaded))
    for variable, slot in slots_of(model) if slots else ():
        value, slot = np.abs(variable.numpy()), slot.numpy()
        np.testing.assert_array_equal(slot[value > 1], value[value > 1])
        assert (slot[value <= 1] <= np.float32(0.1)).all()  # Adagrad's initial value, or that of a free row.


def manager_of(model, folder, allow_missing=()):
    state = TrainingState(model, allow_missing=["input", *allow_missing])
    return TrainingCheckpointManager(
        state, folder, incremental=True, asynchronous=False, stop_on_sigterm=False
    )


def save(model, folder):
    """Saves a full checkpoint with a wrong row, and then an increment that corrects it."""
    manager, table = manager_of(model, folder), model.trainable_weights[0]
    manager.restore_or_initialize()
    value = table.numpy()
    table.assign(np.concatenate([value[:5], value[5:6] + 1, value[6:]]))
    manager.save(1)
    table.assign(value)
    manager.save(2)
    manager.wait()
    return str(folder)


def scope(where, **options):
    if where == "ps":
        return models.strategy([1, 2], "bounded 0").scope()
    return oracle.scope_of(tfdist_ext.MultiWorkerMirroredStrategy(**options) if where == "workers" else None)


@limits()
def warm_starts(folders, where="workers", **options):
    with scope(where, **options):
        changed = [build(CHANGED) for _ in folders]
    for model, folder in zip(changed, folders, strict=True):
        with no_whole_tables():
            warm_start(model, folder, slots=True)
        assert_loaded(model, CHANGED)


@limits()
def resumes_and_saves(folder, where="workers", **options):
    """Returns the restored variables."""
    with scope(where, **options):
        model = build()
    with no_whole_tables():
        manager = manager_of(model, folder)
        manager.save(manager.restore_or_initialize().step + 1)
        manager.wait()
    assert_loaded(model, TABLES)
    return [variable.numpy() for variable in (*model.weights, *model.optimizer.variables)]
