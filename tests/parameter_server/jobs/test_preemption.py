"""A worker that receives SIGTERM leaves alone. Only the chief or a ps stops the job."""

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time

import pytest

from tests.cluster.processes import environment_of_a_task
from tests.parameter_server.jobs.scheduled_job import DEADLINE_SECONDS, PROTECTED, SCRIPT, Job
from tests.tools.launch.commands.test_run import signals_of_a_terminal  # noqa: F401
from tests.tools.launch.ssh.jobs import wait_until
from tfdist_ext._src.cluster.lifecycle.outcome import exit_status

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

JOBS = {
    "no manager": {},
    "synchronous": {"policy": "synchronous", "saves": True, "validates": True},
    "backup": {"policy": "backup", "workers": 3},
    "bounded": {"policy": "bounded", "own_data": True},
    "executions": {"size": 25, "saves": True, "sharded": True, "ps": 2},
    "synchronous executions": {"size": 10, "policy": "synchronous"},
    "backup executions": {"size": 10, "policy": "backup", "workers": 3},
    "bounded executions": {"size": 10, "policy": "bounded", "own_data": True},
    "cached variables": {"strategy": {"fetch_every_steps": 3, "push_every_steps": 2}},
    "evaluate and predict": {"loop": "infer"},
    "custom loop": {"loop": "deferred", "saves": True},
    "direct updates": {"loop": "direct"},
    "elastic": {"elastic": [2, 2], "workers": 3, "saves": True},
    "protected": {"variables": PROTECTED, "size": 10},
}


def full(cases):
    return [pytest.param(case, id=name, marks=pytest.mark.full) for name, case in cases.items()]


def assert_quiet(job):
    for text in ("Traceback", "is lost", "trying again", "worker_overdue", "no shutdown notice"):
        assert text not in job.log(), job.log()[-4000:]


@pytest.mark.parametrize("options", full(JOBS))
def test_evicted_workers_are_replaced_and_each_example_is_trained_once(tmp_path, options):
    with Job(tmp_path, **options) as job:
        for task in ("worker:0", "worker:1", "worker:0"):
            job.read("step")
            job.evict(task)
            assert job.read(f"worker_lost {task}") == "SIGTERM"
            job.read("step")
            job.replace(task)
        job.finish()
        assert set(job.exit_codes().values()) == {0}
        assert_quiet(job)


def test_a_job_survives_one_eviction_and_saves_when_its_last_worker_leaves(tmp_path):
    with Job(tmp_path, saves=True) as job:
        job.read("step")
        job.evict("worker:0")
        assert job.read("worker_lost worker:0") == "SIGTERM"
        step = int(job.read("step").split()[0])
        assert job.saved_steps() == []
        job.evict("worker:1")
        job.replace("worker:0")
        job.finish()
        assert job.saved_steps()[0] >= step
        assert job.exit_codes() == {"chief:0": 0, "worker:0": 0, "worker:1": 143, "ps:0": 0}
        assert "Traceback" not in job.log()


@pytest.mark.full
def test_evictions_of_the_only_worker_before_any_step_use_up_no_limit(tmp_path):
    """Five connections in a row without a successful call end a job whose worker crashes."""
    with Job(tmp_path, workers=1, waits_after=True, epochs=1) as job:
        job.read("waiting for end")
        for _ in range(7):
            job.evict("worker:0")
            job.replace("worker:0")
        job.touch("end")
        job.finish()
        assert set(job.exit_codes().values()) == {0}


@pytest.mark.full
def test_a_worker_leaves_before_fit_and_its_replacement_trains(tmp_path):
    with Job(tmp_path, workers=1, waits_before=True, epochs=1, saves=True) as job:
        job.read("waiting for begin")
        job.evict("worker:0")
        job.touch("begin")
        job.replace("worker:0")
        job.finish()
        assert set(job.exit_codes().values()) == {0}


@pytest.mark.full
def test_a_worker_leaves_while_the_cluster_starts_and_the_chief_waits_for_its_replacement(tmp_path):
    with Job(tmp_path, late=["worker:1"], epochs=1) as job:
        while "worker:0" in job.read("[tfdist-ext] waiting for"):
            pass
        job.evict("worker:0")
        job.start("worker:1")
        assert job.read("[tfdist-ext] waiting for").startswith("worker:0")
        job.start("worker:0")
        job.finish()
        assert set(job.exit_codes().values()) == {0}


@pytest.mark.full
def test_the_wait_for_a_replacement_has_a_deadline(tmp_path):
    with Job(tmp_path, workers=1, strategy={"startup_timeout_seconds": 20}) as job:
        job.read("step")
        job.evict("worker:0")
        assert job.exit_codes() == {"chief:0": 84, "worker:0": 143, "ps:0": 82}
        assert "WorkersLostError" in job.log()


@pytest.mark.full
@pytest.mark.parametrize("size", [1, 25])
def test_a_launched_job_finishes_with_a_worker_evicted_every_few_seconds(tmp_path, size):
    """The evictions also hit workers that are starting or connecting."""
    launcher = [sys.executable, "-m", "tfdist_ext", "run", "--chief", "--workers=4", "--ps=1"]
    options = json.dumps({"size": size, "saves": True, "sharded": True})
    log, choices, num_evictions = tmp_path / "log", random.Random(size), 0
    with open(log, "wb") as output:
        job = subprocess.Popen(
            [*launcher, "--max-restarts=1", "--", sys.executable, str(SCRIPT), str(tmp_path), options],
            env=environment_of_a_task(),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
        )
    try:
        deadline = time.monotonic() + 10 * DEADLINE_SECONDS
        while num_evictions < 20:
            assert job.poll() is None and time.monotonic() < deadline, log.read_text()[-4000:]
            time.sleep(choices.uniform(0.5, 3.0))
            if "] step" in log.read_text() and (pids := sorted(tmp_path.glob("worker:*.pid"))):
                with contextlib.suppress(ValueError):  # The file is being written.
                    pid = int((path := choices.choice(pids)).read_text())
                    path.unlink()
                    os.kill(pid, signal.SIGTERM)
                    num_evictions += 1
        (tmp_path / "enough").touch()
        assert job.wait(DEADLINE_SECONDS) == 0, log.read_text()[-4000:]
    finally:
        job.terminate()
        job.wait()
    lines = [line.split()[1:] for line in log.read_text().splitlines() if line.startswith("[chief:0] ")]
    (result,) = [json.loads(" ".join(words[1:])) for words in lines if words[:1] == ["result"]]
    assert result["counts"] == [result["epochs"]]
    assert lines.count(["started"]) == 1 and "Traceback" not in log.read_text()
    # Three for each worker, and a few for the job.
    assert max(int(words[2]) for words in lines if words[:1] == ["step"]) <= 3 * 4 + 15


STOPPED_JOBS = {"fit": {}, "executions": {"size": 10}, "custom loop": {"loop": "deferred"}}


@pytest.mark.parametrize("order", ["chief first", "workers first", "workers long before"])
@pytest.mark.parametrize("options", full(STOPPED_JOBS))
def test_sigterm_at_all_tasks_saves_an_exact_checkpoint(tmp_path, options, order):
    with Job(tmp_path, saves=True, **options) as job:
        step = int(job.read("step").split()[0])
        if order == "workers long before":
            job.signal(signal.SIGTERM, "worker:0", "worker:1")
            assert job.exit_code("worker:0") == job.exit_code("worker:1") == 143
        tasks = ["chief:0", "ps:0", "worker:0", "worker:1"]
        job.signal(signal.SIGTERM, *(tasks if order == "chief first" else tasks[::-1]))
        assert set(job.exit_codes().values()) == {143}
        assert "Traceback" not in job.log()
        assert job.saved_steps()[-1] >= step
    with Job(tmp_path, saves=True, **options) as job:
        assert int(job.read("step").split()[0]) > step
        job.finish()


@pytest.mark.full
@pytest.mark.parametrize("tasks", ["chief:0", "ps:0", "worker:0 worker:1 ps:0 chief:0"])
@pytest.mark.usefixtures("signals_of_a_terminal")
def test_ctrl_c_saves_an_exact_checkpoint(tmp_path, tasks):
    with Job(tmp_path, saves=True) as job:
        step = int(job.read("step").split()[0])
        job.signal(signal.SIGINT, *tasks.split())
        assert set(map(exit_status, job.exit_codes().values())) == {130}
        assert not any("Traceback" in job.log(task) for task in job.processes)
        (saved,) = job.saved_steps()
        assert saved >= step and f"Stopped at step {saved}. Run the same command" in job.log()
    with Job(tmp_path, saves=True) as job:
        assert int(job.read("step").split()[0]) > saved
        job.finish()


@pytest.mark.full
@pytest.mark.usefixtures("signals_of_a_terminal")
def test_ctrl_c_ends_a_worker_alone_and_a_server_outside_of_fit(tmp_path):
    with Job(tmp_path, saves=True, waits_after=True) as job:
        job.read("step")
        job.signal(signal.SIGINT, "worker:0")
        assert job.exit_code("worker:0") == 130
        job.touch("enough")
        job.read("waiting for end")
        job.signal(signal.SIGINT, "ps:0")
        assert job.exit_code("ps:0") == 130


@pytest.mark.full
@pytest.mark.usefixtures("signals_of_a_terminal")
def test_a_second_ctrl_c_ends_a_server_whose_chief_is_frozen(tmp_path):
    with Job(tmp_path, saves=True) as job:
        job.read("step")
        job.freeze("chief:0")
        job.signal(signal.SIGINT, "ps:0")
        wait_until(lambda: "interrupted; serving" in job.log("ps:0"))
        job.signal(signal.SIGINT, "ps:0")
        assert job.exit_code("ps:0") == 130


@pytest.mark.full
@pytest.mark.usefixtures("signals_of_a_terminal")
@pytest.mark.parametrize("has_workers", [True, False])
def test_ctrl_c_ends_a_job_that_cannot_save(tmp_path, has_workers):
    with Job(tmp_path, workers=1, saves=not has_workers) as job:
        job.read("step")
        if not has_workers:
            job.evict("worker:0")
        job.signal(signal.SIGINT, "chief:0")
        assert exit_status(job.exit_code("chief:0")) == job.exit_code("ps:0") == 130
