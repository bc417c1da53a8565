"""A job on parameter servers that is stopped or killed goes on from its checkpoint, in new processes."""

import contextlib
import pathlib
import signal
import subprocess
import sys
import threading

import pytest

from tests.cluster.processes import environment_of_a_task
from tests.support.tiers import short
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext.cluster import ClusterSpecification, ServingExit, Task, to_tf_config

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

SCRIPT = pathlib.Path(__file__).with_name("resume.py")
TASKS = [Task("chief", 0), Task("worker", 0), Task("ps", 0)]
DEADLINE_SECONDS = 60


class Job:
    """One process for each task; what runs at the end of the `with` is killed."""

    def __init__(self, directory, step, steps_per_execution=1, more_tasks=()):
        tasks = [*TASKS, *more_tasks]
        reserved = ReservedPorts(len(tasks))
        jobs = {}
        for task, port in zip(tasks, reserved.ports, strict=True):
            jobs.setdefault(task.type, []).append(f"127.0.0.1:{port}")
        reserved.release()
        self.processes, self._logs = {}, directory
        for task in tasks:
            tf_config = to_tf_config(ClusterSpecification.from_jobs(jobs, task=task))
            with open(directory / f"{task.type}-{task.index}.log", "ab") as log:
                self.processes[task] = subprocess.Popen(
                    [sys.executable, str(SCRIPT), str(directory), str(step), str(steps_per_execution)],
                    env={**environment_of_a_task(), "TF_CONFIG": tf_config},
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE if task.type == "chief" else log,
                    stderr=log,
                    text=True,
                )
        self.chief = self.processes[TASKS[0]]
        self._alarm = threading.Timer(DEADLINE_SECONDS, self.chief.kill)
        self._alarm.start()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._alarm.cancel()
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.chief.stdout.close()

    def read(self, start):
        """Returns the rest of the next line of the chief that begins so."""
        for line in self.chief.stdout:
            if line.startswith(start):
                return line.removeprefix(start).strip()
        raise AssertionError(f"no line {start!r}:\n" + (self._logs / "chief-0.log").read_text()[-3000:])

    def exit_codes(self):
        return {str(task): process.wait(DEADLINE_SECONDS) for task, process in self.processes.items()}


def saved_steps(directory):
    records = CheckpointDirectory(directory / "checkpoints").records()
    return [record.step for record in records if record.problem is None]


@pytest.mark.parametrize("size", short([1], [1, 5]))
def test_sigterm_at_a_ps_makes_the_chief_save_and_everybody_end_with_143(tmp_path, size):
    with Job(tmp_path, step=25, steps_per_execution=size) as job:
        job.read("at the step")
        job.processes[Task("ps", 0)].send_signal(signal.SIGTERM)
        assert job.exit_codes() == {str(task): int(ServingExit.STOPPED) for task in TASKS}
    assert "ps:0 was asked to stop by SIGTERM" in (tmp_path / "ps-0.log").read_text()
    # Saved where it was, and not only at the last tenth step.
    assert saved_steps(tmp_path)[-1] >= 25


@pytest.mark.full
def test_repeated_sigterm_at_all_tasks_does_not_prevent_the_save(tmp_path):
    with Job(tmp_path, step=25) as job:
        job.read("at the step")
        for _ in range(DEADLINE_SECONDS * 100):
            for process in job.processes.values():
                process.send_signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                job.chief.wait(0.01)
                break
        codes = job.exit_codes()
    # The chief restores the default handler after the save.
    assert codes.pop("chief:0") in (143, -signal.SIGTERM)
    assert codes == {"worker:0": 143, "ps:0": 143}
    assert saved_steps(tmp_path)[-1] >= 25


@pytest.mark.quick
def test_a_chief_killed_in_mid_epoch_starts_again_and_every_row_is_applied_once_an_epoch(tmp_path):
    """80 rows in 40 batches; killed in the second epoch, with a batch in flight."""
    with Job(tmp_path, step=55) as job:
        job.read("at the step")
        job.chief.kill()
    steps = saved_steps(tmp_path)
    assert steps and 40 <= steps[-1] <= 60
    with Job(tmp_path, step=0) as job:
        assert job.read("counts ") == "[2.0] iterations 80"
        assert job.exit_codes() == {str(task): 0 for task in TASKS}


@pytest.mark.full
def test_a_chief_killed_during_an_execution_resumes_on_a_cluster_of_another_size(tmp_path):
    with Job(tmp_path, 25, 5, [Task("worker", 1)]) as job:
        job.read("at the step")
        job.chief.kill()
    with Job(tmp_path, 60, 5, [Task("worker", 1), Task("worker", 2), Task("ps", 1)]) as job:
        job.read("at the step")
        job.chief.kill()
    assert 40 <= saved_steps(tmp_path)[-1] <= 70
    with Job(tmp_path, 0, 7) as job:
        assert job.read("counts ") == "[2.0] iterations 80"
        assert job.exit_codes() == {str(task): 0 for task in TASKS}
