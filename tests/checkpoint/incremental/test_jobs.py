"""Chains of incremental checkpoints equal the uninterrupted run, whichever jobs write and read them."""

import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.incremental import programs
from tests.layers.embeddings.test_checkpoints import run as run
from tests.support.tiers import short
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext.checkpoint import export_model

WORKERS, SERVERS = {"where": "workers"}, {"where": "ps"}
CHAINS = {
    "both families": [
        WORKERS | {"folder": "{}/{{rank}}"},
        SERVERS | {"num_shards": 3, "asynchronous": False},
    ],
    "three workers": [SERVERS | {"num_shards": 1}, WORKERS | {"num_workers": 3}],
    "two devices": [{"where": "one device"}, WORKERS | {"devices": 2, "asynchronous": False}],
    "relayed restore": [WORKERS, WORKERS | {"num_workers": 3, "folder": "{}/{{rank}}"}],
}


@pytest.mark.parametrize("name", short(["both families"], CHAINS))
def test_other_jobs_extend_a_chain(run, tmp_path, name):
    saved = None
    for job in [*CHAINS[name], WORKERS | {"folder": "{}/{{rank}}"}]:
        folder = job.get("folder", "{}/0").format(tmp_path)
        results = run(programs.continue_chain, **job | {"folder": folder})
        for before, _ in results:
            np.testing.assert_equal(before, saved or before)
        saved = results[0][1]
    with programs.small_limits():
        programs.assert_uninterrupted(saved, 6)
    directory = CheckpointDirectory(tmp_path / "0")
    assert [len(record.bases) for record in directory.records()] == [0, 1, 2, 3, 4, 5]
    assert directory.check(directory.records()[-1], deep=True) is None


@pytest.mark.full
@programs.small_limits()
def test_a_chain_with_removed_and_assigned_ids_is_exported(tmp_path):
    state = programs.make_state()
    manager = programs.manager_of(state, str(tmp_path / "run"), incremental=True)
    users = state.model.get_layer("users")
    for edit in (lambda: users.assign([1, 2, 3], np.eye(3)), lambda: users.remove([2])):
        programs.train(state)
        edit()
        manager.save()
    manager.wait()
    assert manager.directory.records()[-1].bases
    assert export_model(lambda: programs.make_state(seed=2).model, tmp_path / "run", tmp_path / "1") == 2
    ids = np.array([[1, 2], [3, 4], *np.random.default_rng(1).integers(10**6, size=(6, 2))])
    served = tf.saved_model.load(tmp_path / "1")
    np.testing.assert_array_equal(served.serve(ids), state.model(ids))


@pytest.mark.full
@pytest.mark.parametrize("seed", range(1, 7))
def test_random_histories_on_one_device(tmp_path, seed):
    seen = programs.random_history(str(tmp_path), seed, 120, [{}, {"seed": 2}])
    assert all(seen.values()), seen


@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
def test_random_histories_with_other_shard_counts(run, tmp_path, seed):
    jobs = [SERVERS | {"num_shards": number, "seed": number} for number in (1, 2, 3)]
    (seen,) = run(programs.history_on_servers, where="ps", folder=str(tmp_path), seed=seed, jobs=[*jobs, {}])
    assert all(seen.values()), seen
