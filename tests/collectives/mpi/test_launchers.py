"""Jobs under `mpiexec` and under the supervisor end when a rank is lost, and resume exactly."""

import json
import pathlib
import subprocess
import sys

import numpy as np
import pytest

from tests.collectives.mpi.ranks import mpiexec
from tests.tools.launch.tuning.test_tune import MODEL
from tfdist_ext._src.tools.launch.tuning.settings import Settings
from tfdist_ext._src.tools.launch.tuning.trial import PythonCommand, run_trial

pytestmark = [pytest.mark.processes, pytest.mark.mpi]
ROOT = pathlib.Path(__file__).parents[3]
TRAIN = [sys.executable, "-m", "tests.collectives.mpi.train"]


def assert_resumed(folder):
    for rank in range(2):
        result = np.load(folder / f"result-{rank}.npz")
        # Each weight counts how often its example was trained on, in two epochs of six steps.
        np.testing.assert_array_equal(result["weights"], np.full(24, 2.0))
        assert 0 < result["num_steps"] < 12
        assert list(result["facts"]) == ["MPI", str(rank == 0), f"worker:{rank}"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("fault", "words"),
    [
        ("SIGKILL", "signal 9"),
        ("SIGSTOP", "PeerLostError"),
        ("exception", "ZeroDivisionError: on one rank"),
        ("exception after importing mpi4py", "ZeroDivisionError: on one rank"),
    ],
)
def test_mpiexec_without_tf_config(tmp_path, fault, words):
    failed = mpiexec(*TRAIN, tmp_path, fault)
    assert failed.returncode and words in failed.stdout + failed.stderr, failed
    resumed = mpiexec(*TRAIN, tmp_path, fault)
    assert resumed.returncode == 0, resumed
    assert_resumed(tmp_path)


def launch(*arguments):
    command = [
        sys.executable,
        "-m",
        "tfdist_ext",
        "run",
        "--restart-backoff-seconds",
        "0",
        *arguments,
    ]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300)


@pytest.mark.full
@pytest.mark.parametrize("fault", ["SIGKILL", "SIGSTOP", "SIGTERM"])
def test_run_restarts_the_job(tmp_path, fault):
    done = launch("--mpi", "--max-restarts", "1", "--", *TRAIN, tmp_path, fault)
    assert done.returncode == 0, done.stderr
    assert_resumed(tmp_path)


@pytest.mark.full
def test_a_killed_job_ends_with_the_weights_of_an_uninterrupted_one(tmp_path):
    for fault in ("none", "SIGKILL"):
        (tmp_path / fault).mkdir()
        done = launch("--mpi", "--max-restarts", "1", "--", *TRAIN, tmp_path / fault, fault, "network")
        assert done.returncode == 0, done.stderr
    for rank in range(2):
        whole, resumed = (np.load(tmp_path / fault / f"result-{rank}.npz") for fault in ("none", "SIGKILL"))
        assert 0 < resumed["num_steps"] < whole["num_steps"] == 20
        np.testing.assert_array_equal(resumed["weights"], whole["weights"])


@pytest.mark.full
def test_an_elastic_job_restarts_without_the_lost_rank(tmp_path):
    done = launch("--mpi", "--elastic", "2:3", "--", *TRAIN, tmp_path, "SIGKILL")
    assert done.returncode == 0 and "restarting with 2" in done.stderr, done.stderr
    assert_resumed(tmp_path)


def test_training_tasks_are_the_ranks():
    program = (
        "import sys, tfdist_ext.cluster as c; assert 'mpi4py' not in sys.modules; from mpi4py import MPI\n"
        "w, cluster = MPI.COMM_WORLD, c.resolve(); assert (w.rank, w.size) == (cluster.rank, cluster.world_size)\n"
        "print('of', w.size)"
    )
    done = launch("--mpi", "--chief", "--evaluator", "--", sys.executable, "-c", program)
    assert (done.returncode, done.stdout.count("of 3"), done.stdout.count("of 1")) == (0, 3, 1), done


@pytest.mark.ci_cases("True-flags3-- None")
@pytest.mark.parametrize(
    ("tuned_mpi", "flags", "variable", "expected"),
    [
        (False, ["--mpi"], "", "mpi 2"),
        (True, [], "", "mpi 2"),
        (True, [], "ring", "ring None"),
        (True, ["--elastic", "2:2"], "", " None"),
    ],
)
def test_settings(tmp_path, monkeypatch, tuned_mpi, flags, variable, expected):
    monkeypatch.setenv("TFDIST_EXT_ALL_REDUCE", variable)
    settings = {"num_workers": 2, "bucket_bytes": 64, "mpi": tuned_mpi}
    (tmp_path / "tuned.json").write_text(json.dumps({"settings": settings}))
    program = (
        "import os; e = os.environ; size = None\n"
        "if e['TFDIST_EXT_ALL_REDUCE'] == 'mpi': from mpi4py import MPI; size = MPI.COMM_WORLD.size\n"
        "print(e['TFDIST_EXT_BUCKET_BYTES'], e['TFDIST_EXT_ALL_REDUCE'], size)"
    )
    done = launch("--settings", tmp_path / "tuned.json", *flags, "--", sys.executable, "-c", program)
    assert done.returncode == 0 and f"] 64 {expected}\n" in done.stdout, done


@pytest.mark.full
@pytest.mark.parametrize("all_reduce", [None, "ring"])
def test_a_trial_of_tune(tmp_path, all_reduce):
    script = tmp_path / "train.py"
    script.write_text(
        f"{MODEL}with tfdist_ext.MultiWorkerMirroredStrategy(all_reduce={all_reduce!r}).scope(): build().fit(data())"
    )
    command = PythonCommand.of([sys.executable, str(script)])
    result = run_trial(command, Settings(num_workers=2, mpi=True), seconds=0.2, timeout_seconds=120)
    assert "another `all_reduce`" in result.reason if all_reduce else result.batch_size == 8


def test_a_failing_mpiexec_is_reported_with_its_output(tmp_path, monkeypatch):
    (tmp_path / "mpiexec").write_text("#!/bin/sh\necho no slots\nexit 1\n")
    (tmp_path / "mpiexec").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("MPI4PY_LIBMPI", "another")
    done = launch("--mpi", "--", sys.executable)
    assert (
        done.returncode == 126 and "mpiexec failed. Its output:" in done.stderr and "no slots" in done.stderr
    )


def test_parameter_servers_are_rejected():
    done = launch("--mpi", "--chief", "--ps", "1", "--", sys.executable)
    assert done.returncode == 2 and "remove it or --ps" in done.stderr
