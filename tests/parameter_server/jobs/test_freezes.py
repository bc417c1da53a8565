"""A job with a frozen task ends or continues without it, and the chief's exit code reaches the others."""

import signal

import pytest

from tests.parameter_server.jobs.scheduled_job import PROTECTED, Job
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle import completion

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]

SHORT = {environment.UNRESPONSIVE_TIMEOUT: "8"}
each_path = pytest.mark.parametrize("variables", [SHORT, SHORT | PROTECTED], ids=["unprotected", "protected"])


@each_path
def test_the_others_exit_when_the_chief_is_frozen(tmp_path, variables):
    with Job(tmp_path, workers=1, variables=variables, size=10) as job:
        job.read("step")
        job.freeze("chief:0")
        for task in ("worker:0", "ps:0"):
            assert job.exit_code(task) == 82
            assert "has not responded for" in job.log(task) and "it is frozen" in job.log(task)


def test_a_chief_that_holds_the_interpreter_lock_is_not_frozen(tmp_path):
    with Job(tmp_path, workers=1, variables=SHORT, epochs=1, holds_lock_seconds=16) as job:
        job.finish()
        assert set(job.exit_codes().values()) == {0}


@each_path
def test_a_frozen_ps_ends_the_chief_with_84_and_the_workers_with_82(tmp_path, variables):
    with Job(tmp_path, workers=1, variables=variables, saves=True) as job:
        job.read("step")
        job.freeze("ps:0")
        assert (job.exit_code("chief:0"), job.exit_code("worker:0")) == (84, 82)
        assert "has failed: ParameterServerLostError: ps:0" in job.log("worker:0")


@pytest.mark.parametrize("moment", ["before", "after"])
def test_a_ps_that_is_frozen_outside_of_fit_ends_the_job(tmp_path, moment):
    marker = {"before": "begin", "after": "end"}[moment]
    with Job(tmp_path, workers=1, variables=SHORT, epochs=1, **{f"waits_{moment}": True}) as job:
        job.read(f"waiting for {marker}")
        job.freeze("ps:0")
        job.touch(marker)
        assert (job.exit_code("chief:0"), job.exit_code("worker:0")) == (84, 82), job.log()
        assert "ParameterServerLostError: ps:0" in job.log()


@pytest.mark.parametrize("moment", ["waiting for begin", "step"])
def test_training_continues_without_a_frozen_worker(tmp_path, moment):
    with Job(
        tmp_path, strategy={"worker_timeout_seconds": 5}, waits_before=moment != "step", saves=True
    ) as job:
        job.read(moment)
        job.freeze("worker:1")
        job.touch("begin")
        job.finish()
        assert (job.exit_code("chief:0"), job.exit_code("worker:0"), job.exit_code("ps:0")) == (0, 0, 0)


def test_a_dead_ps_behind_its_proxy_is_reported_as_dead(tmp_path):
    with Job(tmp_path, variables=PROTECTED) as job:
        job.read("step")
        job.signal(signal.SIGKILL, "worker:1")
        job.read("worker_lost worker:1")
        job.signal(signal.SIGKILL, "ps:0")
        assert (job.exit_code("chief:0"), job.exit_code("worker:0")) == (84, 82)
        assert "died, and the variables on it are lost" in job.log() and "HTTP proxy" not in job.log()


@pytest.mark.parametrize(("code", "of_others"), [(0, 0), (3, 81)])
def test_only_a_chief_that_exits_with_0_has_finished(tmp_path, code, of_others):
    variables = {completion.COMPLETION_FILE: str(tmp_path / "done")}
    with Job(tmp_path, workers=1, variables=variables, epochs=1, exit_code=code) as job:
        assert job.exit_codes() == {"chief:0": code, "worker:0": of_others, "ps:0": of_others}
        assert (tmp_path / "done").exists() == (code == 0)
