"""GPU workers that lose one of them resume or regroup, and end with the result of one CPU device."""

import json
import os
import signal
import sys

import pytest

from tests.synchronous.elastic.conftest import reference  # noqa: F401 - a fixture
from tests.synchronous.elastic.workers import Workers, assert_close
from tfdist_ext._src.tools.launch.jobs import mpi

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.full]

PROGRAM = {"program": "standard", "epochs": 3}
STEPS = 3 * 11
# Checkpoints are saved every 7 steps, and a save waits for the previous one to be committed.
KILLED = {"worker:1 step 16": "SIGKILL"}
RESTART = "--workers 2 --max-restarts 1 --restart-backoff-seconds 0"
needs_mpi = pytest.mark.skipif(not mpi.is_installed(), reason="needs mpi4py and mpiexec")


@pytest.fixture
def expected(reference):  # noqa: F811
    # Keras compiles steps on GPUs, and XLA draws other dropout masks than TensorFlow's kernels.
    return reference(**PROGRAM, compile={"jit_compile": True})


class Job(Workers):
    """The files of a job that a launcher runs."""

    def __init__(self, directory, **settings):
        super().__init__(directory, 0, addresses=[], **PROGRAM, **({"strategy": {}} | settings))
        self.command = [sys.executable, "-m", "tests.synchronous.elastic.job", self.directory]

    def check(self, expected, backend, gpus_per_worker):
        """Returns the result, which both workers must have."""
        first, second = (note["result"] for note in self.notes("result"))
        assert json.dumps(first) == json.dumps(second)
        assert_close(first, expected)
        for note in self.notes("strategy")[-2:]:
            assert backend in note["backend"]
            assert ["GPU" in device for device in note["devices"]] == [True] * gpus_per_worker
        return first

    def assert_resumed(self):
        notes = self.notes("step", 0)
        steps = [note["step"] for note in notes if note["pid"] == notes[-1]["pid"]]
        assert steps in (list(range(8, STEPS + 1)), list(range(15, STEPS + 1)))


@pytest.mark.parametrize("gpus_per_worker", [1, 8])
def test_a_killed_job_resumes_with_the_same_bits(gpus, tmp_path, expected, gpus_per_worker):
    whole, killed = Job(tmp_path / "whole"), Job(tmp_path / "killed", faults=KILLED)
    for job in (whole, killed):
        gpus.run(*job.command, num_gpus=2 * gpus_per_worker, launch=RESTART, timeout_seconds=900)
    killed.assert_resumed()
    assert killed.check(expected, "NCCL", gpus_per_worker) == whole.check(expected, "NCCL", gpus_per_worker)


def own_gpus(count):
    """Returns a `prefix` for `Workers` that gives each worker its GPUs of the host."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpus = visible.split(",") if visible else range(int(os.environ["EMULATED_GPUS"]))
    return lambda index: ["env", "CUDA_VISIBLE_DEVICES=" + ",".join(map(str, gpus[index * count :][:count]))]


def test_without_a_launcher_the_survivor_names_the_lost_worker(gpus, tmp_path, expected):
    with (
        gpus.environment(4),
        Workers(tmp_path, 2, prefix=own_gpus(2), **PROGRAM, strategy={}, faults=KILLED) as job,
    ):
        assert job.start().wait(0) == 84, job.output(0)
        (error,) = job.notes("error", 0)
        assert error["type"] == "PeerLostError" and "worker:1" in error["message"]
        assert job.wait(1) == -signal.SIGKILL
        for result in job.start().results(0, 1):
            assert_close(result, expected)


@needs_mpi
@pytest.mark.parametrize("gpus_per_worker", [1, 2])
def test_a_job_over_mpi_resumes(gpus, tmp_path, expected, gpus_per_worker):
    job = Job(tmp_path, faults=KILLED)
    gpus.run(*job.command, num_gpus=2 * gpus_per_worker, launch=f"--mpi {RESTART}")
    job.assert_resumed()
    job.check(expected, "MPI", gpus_per_worker)


@needs_mpi
def test_the_ranks_of_mpiexec_divide_the_gpus_and_use_nccl(gpus, tmp_path, expected):
    job = Job(tmp_path, faults=KILLED)
    command, options = ["mpiexec", "-n", "2", *job.command], {"num_gpus": 4, "preload": False}
    options["variables"] = {"UCX_TLS": "self,sm"}
    assert gpus.run(*command, check=False, **options).returncode
    gpus.run(*command, **options)
    job.assert_resumed()
    job.check(expected, "NCCL", 2)


@pytest.mark.parametrize(("num_gpus", "gpus_per_survivor"), [(3, 1), (6, 3)])
def test_an_elastic_job_over_nccl_restarts_without_the_lost_worker(
    gpus, tmp_path, expected, num_gpus, gpus_per_survivor
):
    job = Job(tmp_path, faults=KILLED, elastic={"min_workers": 2})
    done = gpus.run(*job.command, num_gpus=num_gpus, launch="--elastic 2:3 --restart-backoff-seconds 0")
    assert "restarting with 2" in done.stdout
    job.assert_resumed()
    job.check(expected, "NCCL", gpus_per_survivor)


@pytest.mark.parametrize("gpus_per_worker", [1, 2])
def test_elastic_workers_regroup_in_place_over_the_ring(gpus, tmp_path, expected, gpus_per_worker):
    settings = {
        **PROGRAM,
        "elastic": {"min_workers": 2},
        "strategy": {"all_reduce": "ring"},
        "faults": KILLED,
    }
    with (
        gpus.environment(3 * gpus_per_worker),
        Workers(tmp_path, 3, prefix=own_gpus(gpus_per_worker), **settings) as job,
    ):
        assert job.close_gate(17).start().wait(1) == -signal.SIGKILL, job.output(1)
        job.until_members(0, 2)
        job.start(1).until_members(0, 1, 2)
        results = job.results(0, 1, 2)
    for result in results:
        assert_close(result, expected)
    assert [note["step"] for note in job.notes("step", 0)] == list(range(1, STEPS + 1))
    for note in job.notes("strategy"):
        assert ["GPU" in device for device in note["devices"]] == [True] * gpus_per_worker
