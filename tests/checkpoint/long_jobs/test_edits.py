"""A restore keeps the edits of a program, or reports them."""

import contextlib

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint.jobs import Interrupt
from tests.checkpoint.long_jobs.test_phases import Job
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState
from tfdist_ext.layers import DynamicEmbedding

pytestmark = pytest.mark.processes
PROBE = np.array([3, 999])
MOMENTS = ["before", "restored", "train_begin", "epoch_begin", "epoch_end", "train_end", "after"]


def replace_id(table):
    table.remove(PROBE[:1])
    table.assign(PROBE[1:], [[7.0]])


def run_day(folder, day, when="", edit=replace_id, use_ema=False, strategy=None, more=(), seed=1, layer=None):
    """Trains on the IDs of one day with a new model, as a new process does; returns the rows of `PROBE`."""
    keras.utils.set_random_seed(seed)
    with strategy.scope() if strategy else contextlib.nullcontext():
        is_sharded = isinstance(strategy, tfdist_ext.MultiWorkerMirroredStrategy)
        table = layer() if layer else DynamicEmbedding(20_000, 1, name="items", shard_over_workers=is_sharded)
        model = keras.Sequential([keras.Input((), dtype="int64"), table])
        model.compile(keras.optimizers.Adagrad(0.5, use_ema=use_ema, ema_momentum=0.5), "mse")

    def at(moment):
        return lambda *_: moment == when and edit(table)

    at("built")()
    state = TrainingState(
        model, tf.data.Dataset.from_tensor_slices((np.arange(8) + 8 * day, np.ones(8))).batch(4)
    )
    manager = TrainingCheckpointManager(state, folder, save=EverySteps(1), incremental=True)
    at("before")(), at("unrestored")()
    if when.endswith("restored"):
        manager.restore_or_initialize()
    at("restored")()
    hook = keras.callbacks.LambdaCallback(**{f"on_{moment}": at(moment) for moment in MOMENTS[2:-1]})
    with contextlib.suppress(KeyboardInterrupt):
        callbacks = [manager.keras_callback(), hook, *more]
        model.fit(state.dataset, epochs=day + 1, shuffle=False, verbose=0, callbacks=callbacks)
    if when == "after":
        edit(table)
        manager.save()
    manager.wait()
    return np.ravel(model(PROBE)).tolist()


def check_days(folder, when, **options):
    assert run_day(folder, 0, **options)[0] > 0.05
    assert run_day(folder, 1, when, **options) == [0, 7]
    assert run_day(folder, 2, **options) == [0, 7]


def overwritten(warnings):
    return [one for one in warnings if "overwritten" in one]


CASES = [f"{when}{ema}" for when in MOMENTS for ema in ("", " with EMA")]


@pytest.mark.full
@pytest.mark.parametrize("case", CASES)
def test_edits_by_id_are_kept(case, tmp_path, warnings):
    check_days(tmp_path, case.split()[0], use_ema="EMA" in case)
    assert not overwritten(warnings)


def plain_table():
    return keras.layers.Embedding(1000, 1, name="items")


def set_rows(table):
    (rows,) = table.get_weights()
    rows[PROBE] = [[0], [7]]
    table.set_weights([rows])


def on_cluster(folder, where):
    if where == "workers":
        strategy = tfdist_ext.MultiWorkerMirroredStrategy()
        is_chief = strategy.cluster_resolver.task_id == 0
        options = {"layer": plain_table, "edit": lambda table: is_chief and set_rows(table)}
    else:
        cluster = tfdist_ext.cluster.in_process(num_workers=2, num_ps=2)
        strategy = tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.Synchronous())
        options = {"layer": lambda: keras.layers.Embedding(2_000_000, 1), "edit": set_rows}
        check_days(f"{folder}/large", "train_end", strategy=strategy, **options)
    check_days(f"{folder}/plain", "restored", strategy=strategy, **options)
    for when in ("before", "restored", "train_end"):
        check_days(f"{folder}/{when}", when, strategy=strategy, use_ema=True)


@pytest.mark.full
@pytest.mark.parametrize(("where", "num_workers"), [("workers", 2), ("parameter servers", 1)])
def test_strategies(where, num_workers, chiefs, worker_pool, tmp_path):
    pool = worker_pool if where == "workers" else chiefs
    pool.run(on_cluster, num_workers=num_workers, timeout_seconds=600, folder=str(tmp_path), where=where)


@pytest.mark.full
def test_initial_vectors_never_reset_trained_rows(tmp_path, warnings):
    options = {"when": "before", "edit": lambda table: table.assign(PROBE, [[5.0], [7.0]])}
    expected = run_day(tmp_path / "whole", 0, **options)
    run_day(tmp_path, 0, more=[Interrupt(2)], **options)
    assert run_day(tmp_path, 0, **options) == expected != [5, 7] and not warnings
    assert run_day(tmp_path, 1, **options) == expected and overwritten(warnings)


@pytest.mark.full
def test_a_removal_that_is_repeated_every_day_applies(tmp_path):
    options = {"when": "built", "edit": lambda table: table.remove(PROBE)}
    assert run_day(tmp_path, 0, **options)[0] > 0 == run_day(tmp_path, 1, **options)[0]


@pytest.mark.full
def test_edits_by_id_that_are_too_large_to_repeat_are_reported(tmp_path, warnings, monkeypatch):
    monkeypatch.setattr("tfdist_ext._src.sharding.dynamic.journal.MAX_BYTES", 1)
    first = run_day(tmp_path, 0)
    with pytest.raises(tfdist_ext.errors.CheckpointError, match="items/.*the restore discards them"):
        run_day(tmp_path, 1, "built", lambda table: table.remove(PROBE))
    monkeypatch.setenv("TFDIST_EXT_MAY_DIFFER", "weights")
    assert run_day(tmp_path, 1, "built", lambda table: table.remove(PROBE)) == first
    assert len(overwritten(warnings)) == 1


@pytest.mark.full
def test_discarded_weights_are_named(tmp_path, warnings, monkeypatch):
    options = {"layer": plain_table, "edit": set_rows}
    first = run_day(tmp_path, 0, **options)
    for when, seed in [("built", 1), ("before", 1), ("before", 2)]:
        with pytest.raises(
            tfdist_ext.errors.CheckpointError, match="items/embeddings`.*restore_or_initialize"
        ):
            run_day(tmp_path, 1, when, seed=seed, **options)
    monkeypatch.setenv("TFDIST_EXT_MAY_DIFFER", "weights")
    cases = [("built", 1), ("built", 2), ("before", 2), ("unrestored", 2), ("train_begin", 1), ("", 1)]
    for day, (when, seed) in enumerate(cases, 1):
        warnings.clear()
        assert run_day(tmp_path, day, when, seed=seed, **options) == first
        assert ["items/embeddings`" in one for one in overwritten(warnings)] == [True] * bool(when)


def test_an_edit_outlasts_a_call_with_nothing_left_to_train(tmp_path):
    options = {"layer": plain_table, "edit": set_rows, "use_ema": True}
    run_day(tmp_path, 0, **options)
    assert run_day(tmp_path, 0, "restored", **options) == [0, 7]


@pytest.mark.full
def test_an_edit_of_a_large_table_between_two_states_is_kept(tmp_path):
    table = keras.layers.Embedding(100_000, 1)
    model = keras.Sequential([keras.Input((), dtype="int64"), table])
    model.compile("sgd", "mse")
    for epochs in (1, 2):
        callback = TrainingCheckpointManager(TrainingState(model), tmp_path).keras_callback()
        model.fit(np.arange(2), np.ones(2), epochs=epochs, shuffle=False, verbose=0, callbacks=[callback])
        if epochs == 1:
            set_rows(table)
    assert np.ravel(model(PROBE)).tolist() == [0, 7]


@pytest.mark.parametrize("is_explicit", [False, True])
def test_changed_settings_resume_and_are_named_once(is_explicit, tmp_path, warnings):
    Job(tmp_path).fit(epochs=1)
    job = Job(tmp_path, optimizer=keras.optimizers.SGD(0.01, momentum=0.5))
    job.base.activation = keras.activations.relu
    if is_explicit:
        job.manager.restore_or_initialize()
    assert job.fit().epoch == [0, 1]
    (warning,) = warnings
    assert "optimizer.learning_rate (from 0.05 to 0.01), dense.activation (from tanh to relu)." in warning
