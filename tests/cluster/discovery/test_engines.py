"""Under what a process runs, by what the engines set, and what is missing there."""

import pytest

from tfdist_ext._src.cluster.discovery.engines import engines
from tfdist_ext._src.cluster.environment import start_timeout_seconds

pytestmark = pytest.mark.quick
POD = {"KUBERNETES_SERVICE_HOST": "10.0.0.1"}
SLURM_JOB = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "2"}
TASK = {"TF_CONFIG": '{"cluster": {}}'}


@pytest.mark.parametrize(
    ("variables", "name", "fact", "problem"),
    [
        (POD, "Kubernetes", "tfdist-ext manifest kubernetes", None),
        ({**POD, **TASK}, "Kubernetes", "TF_CONFIG identifies the task", None),
        (SLURM_JOB, "Slurm", "not as one of its tasks", "Start it with srun"),
        # A batch script has the number of a task too.
        ({**SLURM_JOB, "SLURM_PROCID": "0"}, "Slurm", "not as one of its tasks", "Start it with srun"),
        ({**SLURM_JOB, **TASK}, "Slurm", "alone", None),
        ({**SLURM_JOB, "SLURM_PROCID": "1", "SLURM_STEP_NUM_TASKS": "2"}, "Slurm", "one of 2 tasks", None),
        ({"SLURM_JOB_ID": "7"}, "Slurm", "alone", None),
        ({"RAY_RAYLET_PID": "9"}, "Ray", "tfdist_ext.launch.ray.run", None),
        ({"RAY_RAYLET_PID": "9", **TASK}, "Ray", "TF_CONFIG identifies the task", None),
    ],
)
def test_an_engine_says_what_is_and_what_is_missing(variables, name, fact, problem):
    (engine,) = engines(variables)
    assert engine.name == name and fact in engine.fact
    assert engine.problem is None if problem is None else problem in engine.problem


def test_engines_can_be_inside_of_each_other():
    assert [engine.name for engine in engines({**SLURM_JOB, "RAY_RAYLET_PID": "9"})] == ["Slurm", "Ray"]
    assert engines({}) == []


def test_how_long_tasks_wait_for_each_other():
    assert start_timeout_seconds(5.0, {}) == 5.0
    assert start_timeout_seconds(5.0, {"TFDIST_EXT_START_TIMEOUT_SECONDS": " 1800 "}) == 1800.0


@pytest.mark.parametrize("text", ["soon", "0", "-1", "inf", "nan"])
def test_no_such_time(text):
    with pytest.raises(
        ValueError, match="TFDIST_EXT_START_TIMEOUT_SECONDS must be a number of seconds above 0"
    ):
        start_timeout_seconds(5.0, {"TFDIST_EXT_START_TIMEOUT_SECONDS": text})
