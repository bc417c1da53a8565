"""The processes of one job of `preemptible.py`, for tests that act as its scheduler."""

import json
import os
import pathlib
import signal
import subprocess
import sys
import time

from tests.cluster.processes import environment_of_a_task
from tests.support import preloaded
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext.cluster import ClusterSpecification, Task, to_tf_config

SCRIPT = pathlib.Path(__file__).with_name("preemptible.py")
DEADLINE_SECONDS = 90
PROTECTED = {environment.PROTECT_TRAFFIC: "1", environment.CLUSTER_SECRET: "the secret of this cluster"}


class Job:
    """Starts all tasks except `late`; they are named as in "worker:0". What runs at the end of the `with` is killed."""

    def __init__(self, directory, workers=2, ps=1, variables=(), late=(), **options):
        self.directory, self._options, self._variables = directory, options, dict(variables)
        counts = {"chief": 1, "worker": workers, "ps": ps}
        reserved = ReservedPorts(sum(counts.values()))
        ports = iter(reserved.ports)
        self._jobs = {job: [f"127.0.0.1:{next(ports)}" for _ in range(n)] for job, n in counts.items()}
        reserved.release()
        self.processes, self._position, self._frozen = {}, 0, []
        for job, count in counts.items():
            for index in range(count):
                if f"{job}:{index}" not in late:
                    self.start(f"{job}:{index}")

    def __enter__(self):
        return self

    def __exit__(self, *error):
        for pid in self._frozen:
            os.kill(pid, signal.SIGKILL)
        for process in self.processes.values():
            process.kill()
            process.wait()

    def start(self, task):
        job, index = task.split(":")
        tf_config = to_tf_config(ClusterSpecification.from_jobs(self._jobs, task=Task(job, int(index))))
        with open(self.directory / f"{task}.log", "wb") as log:
            self.processes[task] = subprocess.Popen(
                [sys.executable, str(SCRIPT), str(self.directory), json.dumps(self._options)],
                env={**environment_of_a_task(), "TF_CONFIG": tf_config, **self._variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def log(self, task="chief:0"):
        return (self.directory / f"{task}.log").read_text(errors="replace")

    def read(self, start):
        """Waits for the chief's next line that starts so, and returns the rest of it."""
        deadline = time.monotonic() + DEADLINE_SECONDS
        while True:
            is_over = self.processes["chief:0"].poll() is not None or time.monotonic() > deadline
            for line in self.log().split("\n")[self._position : -1]:
                self._position += 1
                if line.startswith(start):
                    return line.removeprefix(start).strip()
            assert not is_over, f"no line {start!r}:\n{self.log()[-4000:]}"
            time.sleep(0.02)

    def signal(self, signum, *tasks):
        for task in tasks:
            self.processes[task].send_signal(signum)

    def freeze(self, task):
        self._frozen.append(preloaded.pid_of(self.processes[task].pid))
        os.kill(self._frozen[-1], signal.SIGSTOP)

    def exit_code(self, task):
        return self.processes[task].wait(DEADLINE_SECONDS)

    def exit_codes(self):
        return {task: self.exit_code(task) for task in self.processes}

    def evict(self, task):
        self.signal(signal.SIGTERM, task)
        assert self.exit_code(task) == 143, self.log(task)

    def replace(self, task):
        self.start(task)
        self.read(f"worker_returned {task}")

    def touch(self, name):
        (self.directory / name).touch()

    def finish(self):
        """Ends training after this epoch, and checks that each example was trained on once per epoch."""
        self.touch("enough")
        result = json.loads(self.read("result "))
        assert result["counts"] == [result["epochs"]], self.log()[-4000:]

    def saved_steps(self):
        records = CheckpointDirectory(self.directory / "checkpoints").records()
        return [record.step for record in records if record.problem is None]
