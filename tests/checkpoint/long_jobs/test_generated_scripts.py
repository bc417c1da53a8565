"""A script of several phases that is interrupted anywhere ends as the uninterrupted one does."""

import pytest

from tests.checkpoint.long_jobs import scripts

pytestmark = pytest.mark.processes


@pytest.mark.full
@pytest.mark.parametrize("seed", range(40))
def test_one_device(seed, tmp_path):
    scripts.check(seed, "one device", tmp_path)


@pytest.mark.parametrize("seed", range(100, 115))
@pytest.mark.full
def test_two_workers(seed, worker_pool, tmp_path):
    worker_pool.run(scripts.check, timeout_seconds=300, seed=seed, where="two workers", folder=str(tmp_path))


@pytest.mark.full
@pytest.mark.parametrize("seed", range(200, 215))
def test_parameter_servers(seed, chiefs, tmp_path):
    arguments = {"seed": seed, "where": "parameter servers", "folder": str(tmp_path)}
    chiefs.run(scripts.check, num_workers=1, timeout_seconds=300, **arguments)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(300, 312))
def test_executions_on_parameter_servers(seed, chiefs, tmp_path):
    arguments = {"seed": seed, "where": "parameter servers", "folder": str(tmp_path)}
    chiefs.run(scripts.check, num_workers=1, timeout_seconds=300, steps_per_execution=3, **arguments)
