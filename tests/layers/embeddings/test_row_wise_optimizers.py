"""Optimizers with one accumulator per row equal NumPy and one device, wherever the tables are stored."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.layers.embeddings import row_wise_programs as programs
from tests.layers.embeddings.checkpoint_programs import manager_of
from tests.layers.embeddings.server_programs import Summing
from tests.layers.embeddings.test_checkpoints import run
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.sharding.slots import row_slots
from tfdist_ext.checkpoint import TrainingState
from tfdist_ext.layers import ShardedEmbedding
from tfdist_ext.optimizers import RowWiseAdagrad

__all__ = ["run"]

pytestmark = pytest.mark.usefixtures("float64")

JOBS = {
    "one device": {"where": "one device"},
    "one replica": {"where": "one replica", "sharded": (None, False)},
    "two replicas": {"where": "two replicas"},
    "workers": {},
    "one replicated table": {"sharded": (True, False)},
    "3 workers of 2 devices": {"num_workers": 3, "devices": 2},
    "ps": {"where": "ps"},
    "ps with one whole table": {"where": "ps", "num_shards": 3, "sharded": (True, False)},
}
DIVIDED = {
    "shard_optimizer": {"shard_optimizer": True, "sharded": (None, True)},
    "shard_weights": {"shard_weights": True, "sharded": (None, True)},
    "xla": {"jit_compile": True},
    "xla on one device": {"jit_compile": True, "where": "one device"},
}


def results(run, program, **options):
    is_local = "replica" in options.get("where", "")
    return [program(**options)] if is_local else run(program, **options)


def assert_close(results, expected, tolerance=1e-12):
    for result in results:
        for actual, wanted in zip(result, expected, strict=True):
            np.testing.assert_allclose(
                actual, wanted, rtol=0, atol=tolerance, strict=actual.dtype == "float64"
            )


@pytest.mark.parametrize("job", short(["workers"], JOBS | DIVIDED))
def test_row_wise_adagrad_equals_numpy(run, job):
    assert_close(results(run, programs.trained, **(JOBS | DIVIDED)[job]), programs.in_numpy())


@pytest.mark.full
@pytest.mark.parametrize("job", ["one device", "one replica", "workers", "ps"])
def test_repeated_ids_are_summed_before_clipping(run, job):
    assert_close(results(run, programs.trained, optimizer="clipped", **JOBS[job]), programs.in_numpy(0.02))


@pytest.mark.full
@pytest.mark.parametrize("job", ["one device", "workers", "ps"])
def test_float32(run, job):
    # Values are below 1, and each has passed through about ten roundings of 6e-8.
    assert_close(
        run(programs.trained, dtype="float32", **JOBS[job]), programs.in_numpy(dtype="float32"), 1e-6
    )


@pytest.mark.full
@pytest.mark.parametrize("job", ["one replica", "workers", "ps"])
@pytest.mark.parametrize("optimizer", ["scaled", "dense", "multi", "scaled multi"])
def test_options_and_wrappers_equal_one_device(run, optimizer, job):
    expected = programs.trained(where="one device", optimizer=optimizer)
    assert_close(results(run, programs.trained, optimizer=optimizer, **JOBS[job]), expected)


@pytest.mark.full
@pytest.mark.parametrize("job", list(JOBS)[2:])
@pytest.mark.parametrize("optimizer", ["custom", "custom vector"])
def test_custom_slots_have_rows(run, optimizer, job):
    assert_close(results(run, programs.trained, optimizer=optimizer, **JOBS[job]), programs.in_numpy())


@pytest.mark.full
@pytest.mark.parametrize("where", ["workers", "ps"])
def test_unnamed_slots_require_equal_layouts(run, where):
    options = {"where": where, "optimizer": "custom unnamed"}
    assert_close(run(programs.trained, **options), programs.in_numpy())
    run(programs.fails, match="users/embeddings.*name each slot", sharded=(True, False), **options)


@pytest.mark.full
def test_a_table_that_is_divided_by_columns_is_rejected(run):
    run(programs.fails, match="by columns", rows=7, sharded=(None, None), shard_weights=True)


@pytest.mark.full
@pytest.mark.parametrize("optimizer", ["row-wise", "multi", "custom vector", "custom"])
def test_checkpoints_restore_into_other_shards(run, tmp_path, optimizer):
    reference = programs.build("one device", optimizer)
    jobs = [
        {"sharded": (False, False)},
        {},
        {"where": "ps", "num_shards": 3},
        {"num_workers": 3},
        JOBS["one device"],
    ]
    for index, job in enumerate(jobs):
        programs.fit(reference)
        folders = {"source": str(tmp_path / str(index)), "target": str(tmp_path / str(index + 1))}
        expected = programs.values_of(reference)
        assert_close(run(programs.continued, optimizer=optimizer, **folders, **job), expected)


@pytest.mark.full
@pytest.mark.parametrize("optimizer", ["row-wise", "multi", "custom vector"])
def test_a_warm_start_keeps_the_accumulators_of_old_rows(run, tmp_path, optimizer):
    source = str(tmp_path / "saved")
    saved, _ = run(programs.continued, source=str(tmp_path / "empty"), target=source, optimizer=optimizer)
    for job in ("one device", "workers", "ps"):
        for before, after in run(programs.warm_started, source=source, optimizer=optimizer, **JOBS[job]):
            initial = [*before, *[np.full((programs.ROWS + 200, 1), programs.INITIAL_SUM)] * 2]
            expected = [
                np.concatenate([old, new[len(old) :]]) for old, new in zip(saved, initial, strict=True)
            ]
            assert_close([after], expected, 0)


@pytest.mark.full
def test_the_slots_of_a_multi_optimizer_follow_their_tables(tmp_path):
    def restored(names):
        tables = [ShardedEmbedding(programs.ROWS, 1, name=name) for name in names]
        model = Summing(*tables)
        model(programs.IDS)
        model.compile(programs.OPTIMIZERS["multi"](), "mse")
        state = TrainingState(model, oracle.batched((programs.IDS, programs.LABELS), 8))
        state.build()
        manager = manager_of(state, str(tmp_path))
        manager.restore_or_initialize()
        return manager, {t.name: row_slots(model.optimizer, t.embeddings)[0] for t in tables}

    manager, slots = restored("ab")
    slots["a"].assign(np.ones((programs.ROWS, 1)))
    manager.save(wait=True)
    manager.wait()
    for name, slot in restored("ba")[1].items():
        np.testing.assert_array_equal(slot, slots[name])


def test_other_variables_follow_adagrad():
    gradient, kernels = tf.constant(np.arange(6.0).reshape(3, 2)), []
    for kind in (RowWiseAdagrad, keras.optimizers.Adagrad):
        kernels.append(keras.Variable(np.ones((3, 2)), name="kernel"))
        kind(0.1, 0.3, 0.01).apply([gradient], kernels[-1:])
    np.testing.assert_array_equal(*kernels)


@pytest.mark.full
def test_a_saved_model_continues_with_its_optimizer(tmp_path):
    model = programs.build("one device", "clipped")
    programs.fit(model)
    model.save(tmp_path / "model.keras")
    loaded = keras.saving.load_model(tmp_path / "model.keras")
    for one in (model, loaded):
        programs.fit(one)
    assert_close([programs.values_of(loaded)], programs.values_of(model), 0)


def test_no_operation_computes_a_table_on_one_device():
    table = keras.Variable("zeros", (1001, 2), name="embeddings")
    optimizer = RowWiseAdagrad(global_clipnorm=1.0)
    optimizer.build([table])
    gradient = tf.IndexedSlices(tf.ones([2, 2], tf.float64), tf.constant([5, 5]), tf.constant([1001, 2]))
    graph = tf.function(lambda: optimizer.apply([gradient])).get_concrete_function().graph
    assert [t for op in graph.get_operations() for t in op.outputs if t.shape[:1] == [1001]] == []


@pytest.mark.full
def test_lookups_on_one_device_do_not_copy_the_table():
    model = programs.build("one device")
    programs.fit(model)
    reads = [model.weights[0].value.read_value() for _ in range(2)]
    assert np.shares_memory(*(np.asarray(memoryview(read)) for read in reads))


@pytest.mark.full
def test_a_multi_optimizer_warns_only_of_its_own_dense_updates(caplog):
    with programs.strategy_of("two replicas").scope():
        model = keras.Sequential([ShardedEmbedding(300_000, 1), keras.layers.Dense(1)])
        model.compile(programs.OPTIMIZERS["multi"](), "mse")
    model.fit(programs.IDS[:, 0], programs.LABELS, verbose=0)
    assert "rewrites all" not in caplog.text


@pytest.mark.full
def test_the_memory_estimate_counts_one_accumulator_per_row():
    def build():
        table = ShardedEmbedding(64_000, 16, shard_over_workers=True)
        model = keras.Sequential([keras.Input((), dtype="int64"), table])
        model.compile(RowWiseAdagrad(), "mse")
        return model

    (estimate,) = tfdist_ext.estimate_memory(
        build, num_workers=2, global_batch_size=8, layout=tfdist_ext.Layout(), shard_optimizer=False
    )
    assert estimate.optimizer_bytes == 32_000 * 8 + 2 * 8  # With the step counter and the learning rate.
