"""Sharded tables and slots follow their names in a restore, and keep their common rows in a warm start."""

import keras
import numpy as np
import pytest

import tfdist_ext
from tests.checkpoint import jobs
from tests.checkpoint.changed_models import FEATURES, by_path, fill, restore, save, state_of, values
from tests.checkpoint.test_evaluator import become_evaluator
from tests.layers.embeddings import checkpoint_programs as programs
from tests.layers.embeddings.test_checkpoints import run
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.sharding import disk_table
from tfdist_ext.checkpoint import warm_start
from tfdist_ext.layers import ShardedEmbedding

__all__ = ["run"]

ROWS = 700
JOBS = {
    "2 workers": {},
    "3 workers": {"num_workers": 3},
    "2 workers of 2 devices": {"devices": 2},
    "replicated tables": {"is_sharded": False},
    "sharded optimizer": {"shard_optimizer": True},
    "1 shard": {"where": "ps", "num_shards": 1},
    "3 shards": {"where": "ps", "num_shards": 3},
    "one device": {"where": "one device"},
}


def strategy_of(where="workers", shard_optimizer=False, **_):
    if where == "ps":
        cluster = tfdist_ext.cluster.in_process(1, 2)
        return tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.BoundedStaleness(0))
    return (
        tfdist_ext.MultiWorkerMirroredStrategy(shard_optimizer=shard_optimizer)
        if where == "workers"
        else None
    )


def ranker(strategy, features, rows, num_shards=None, is_sharded=True, **_):
    keras.utils.set_random_seed(1)
    with oracle.scope_of(strategy):
        ids = keras.Input((9,), dtype="int64")
        tables = [
            ShardedEmbedding(rows, 4, name=name, shard_over_workers=is_sharded, num_shards=num_shards)
            for name in features
        ]
        hidden = keras.layers.Dense(6, name="hidden")(keras.layers.Add()([t(ids % rows) for t in tables]))
        model = keras.Model(ids, keras.layers.Dense(1, name="head")(keras.layers.Flatten()(hidden)))
        model.compile(keras.optimizers.Adagrad(0.1), "mse")
    return model


@pytest.fixture(scope="module")
def yesterday(tmp_path_factory):
    """A checkpoint in slices of 64 rows, which only the chief finds under "<folder>/{rank}"."""
    folder = tmp_path_factory.mktemp("yesterday")
    with programs.small_limits():
        model = ranker(None, FEATURES, ROWS)
        fill(by_path(model))
        model.set_weights([weight / 1e4 for weight in model.get_weights()])
        model.optimizer.iterations.assign(7)
        save(state_of(model), folder / "0")
    return folder, values(by_path(model))


@programs.small_limits()
def load_changed_models(folder, **options):
    """Returns the values after a restore, and before and after two warm starts."""
    strategy = strategy_of(**options)
    model = ranker(strategy, sorted(FEATURES), ROWS, **options)
    state = state_of(model)
    with programs.no_whole_tables():
        assert restore(state, f"{folder}/0") == ()
    results = [values(by_path(model))]
    for rows, place in ((1001, 0), (333, state.participants.index)):
        model = ranker(strategy, ["device", "city", "user"], rows, **options)
        before = values(by_path(model))
        with programs.no_whole_tables():
            warm_start(model, f"{folder}/{place}", slots=True)
        results.append((before, values(by_path(model))))
    return results


@pytest.mark.parametrize("job", short(["2 workers"], JOBS))
def test_changed_models(run, yesterday, job):
    folder, old = yesterday
    for restored, *warm_starts in run(load_changed_models, folder=str(folder), **JOBS[job]):
        np.testing.assert_equal(restored, old)
        for expected, found in warm_starts:
            expected = {name: np.array(value) for name, value in expected.items()}
            for name in expected.keys() & old.keys():
                expected[name][:ROWS] = old[name][: len(expected[name])]
            np.testing.assert_equal(found, expected)


@programs.small_limits()
def train_after_a_warm_start(source, folder, **options):
    """Returns the values of a script that is interrupted once, and of one that warm-starts from its checkpoint."""
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    try:
        strategy = strategy_of(**options)
        # No ID repeats within a batch: Keras' Adagrad would not add up its gradients first.
        data = oracle.batched((np.arange(24 * 9).reshape(24, 9) * 7 % 100 * 5, np.ones((24, 1))), 6)
        for steps in (3, None):
            model = ranker(strategy, ["user", "city"], 500, **options)
            warm_start(model, source, slots=True)
            manager = jobs.manager(folder, model, data, stop_on_sigterm=False)
            jobs.fit(manager, jobs.Interrupt(steps=steps), epochs=1, shuffle=False)
        later = ranker(strategy, ["city", "user"], 500, **options)
        warm_start(later, folder, slots=True)
        return [(values(by_path(one)), int(one.optimizer.iterations)) for one in (model, later)]
    finally:
        keras.config.set_floatx("float32")
        keras.config.set_dtype_policy("float32")


@pytest.mark.full
@pytest.mark.parametrize("job", ["2 workers", "sharded optimizer", "3 shards"])
def test_a_warm_start_resumes_and_equals_one_device(run, yesterday, tmp_path, job):
    source = f"{yesterday[0]}/0"
    expected = train_after_a_warm_start(source, f"{tmp_path}/one", where="one device")[0][0]
    for results in run(train_after_a_warm_start, source=source, folder=f"{tmp_path}/many", **JOBS[job]):
        for found, iterations in results:
            assert iterations == 7 + 4
            for name, value in expected.items():
                # Only the order of float64 sums differs.
                np.testing.assert_allclose(found[name], value, rtol=1e-10, err_msg=name)


@pytest.mark.parametrize("rows", [1001, 333])
def test_an_evaluator_keeps_resized_tables_on_disk(yesterday, monkeypatch, rows):
    folder, old = yesterday
    with programs.small_limits():
        become_evaluator(monkeypatch)
        model, ids = ranker(None, ["user"], rows), np.arange(rows)
        table = model.get_layer("user")
        expected = table(ids).numpy()
        expected[:ROWS] = old["user/embeddings"][:rows]
        warm_start(model, folder / "0")
        np.testing.assert_array_equal(table(ids), expected)
        assert disk_table.on_disk(table.embeddings) is not None
