"""`tfdist-ext run --elastic` keeps real training going, and every example counts once per epoch."""

import json
import subprocess
import sys

import pytest

from tests.tools.launch.supervision.elastic_program import EPOCHS

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]


def run(directory, fault, *flags):
    """Returns the launcher's result, and what the workers returned."""
    launcher = [sys.executable, "-m", "tfdist_ext", "run", "--elastic", "2:3", *flags]
    command = ["python", "-m", "tests.tools.launch.supervision.elastic_program", directory, fault]
    done = subprocess.run([*launcher, "--", *command], capture_output=True, text=True, timeout=300)
    return done, [json.loads(line.partition("] ")[2]) for line in done.stdout.splitlines()]


def test_worker_0_rejoins_and_the_report_shows_it(tmp_path):
    done, results = run(tmp_path, "rejoin", "--report", tmp_path / "run")
    assert done.returncode == 0, done.stderr
    assert results == [{"counts": [EPOCHS], "attempt": 0, "workers": 3}] * 3, done.stderr
    summary = json.loads((tmp_path / "run" / "report.json").read_text())
    changes = [(len(one["members"]), one["lost"], one["joined"]) for one in summary["membership"]]
    assert changes == [(3, [], []), (2, ["worker:0"], []), (3, [], ["worker:0"])]
    assert (summary["updates"], summary["rows"], len(summary["epochs"])) == (10 * EPOCHS, 60 * EPOCHS, EPOCHS)


@pytest.mark.full
@pytest.mark.parametrize(("fault", "workers"), [("restart", 2), ("kill all", 3)])
def test_the_group_resumes_from_the_checkpoint(tmp_path, fault, workers):
    done, results = run(tmp_path, fault)
    assert done.returncode == 0, done.stderr
    assert [(one["counts"], one["workers"]) for one in results] == [([EPOCHS], workers)] * workers, (
        done.stderr
    )


@pytest.mark.full
def test_a_spare_does_not_keep_the_job_from_finishing(tmp_path):
    done, results = run(tmp_path, "none", "--workers", "4")
    assert done.returncode == 0, done.stderr
    assert results == [{"counts": [EPOCHS], "attempt": 0, "workers": 3}] * 3, done.stderr


@pytest.mark.full
def test_an_error_after_training_fails_the_job(tmp_path):
    done, _ = run(tmp_path, "export")
    assert done.returncode == 1 and "training had finished" in done.stderr, done.stderr


@pytest.mark.full
def test_a_leader_that_is_killed_after_training_in_every_attempt_fails_the_job(tmp_path):
    done, _ = run(tmp_path, "kill export", "--max-restarts", "1")
    assert done.returncode == 137 and done.stderr.count("the leader was lost after training") == 2, (
        done.stderr
    )


@pytest.mark.full
def test_a_frozen_worker_does_not_keep_the_job_from_finishing(tmp_path):
    done, results = run(tmp_path, "freeze", "--grace-seconds", "1")
    assert done.returncode == 0 and "killing worker:0" in done.stderr, done.stderr
    assert results == [{"counts": [EPOCHS], "attempt": 0, "workers": 2}] * 2, done.stderr


@pytest.mark.full
def test_parameter_servers_continue_with_a_spare(tmp_path):
    done, results = run(
        tmp_path, "servers", "--chief", "--ps", "1", "--workers", "4", "--worker-restarts", "0"
    )
    assert done.returncode == 0 and "continuing with 3" in done.stderr, done.stderr
    assert results == [{"counts": [EPOCHS]}], done.stderr
