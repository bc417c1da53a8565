"""Starts, kills and watches the processes of `job.py`."""

import contextlib
import json
import os
import pathlib
import signal
import subprocess
import sys
import time

import numpy as np

from tests.support import preloaded
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext._src.cluster.host.ports import ReservedPorts

ROOT = pathlib.Path(__file__).parents[3]
DEADLINE_SECONDS = 180
# The order of a sum over at most 10 examples changes it by a few 1e-16 per step.
TOLERANCE = 1e-12


class Workers(contextlib.AbstractContextManager):
    """The workers of one job. `prefix(index)` is put before a worker's command, to run it on a host of the lab."""

    def __init__(self, directory, num_workers, addresses=None, prefix=lambda index: [], **settings):
        self.directory = pathlib.Path(directory)
        self.directory.mkdir(exist_ok=True)
        (self.directory / "settings.json").write_text(json.dumps(settings))
        if addresses is None:
            reserved = ReservedPorts(num_workers)
            reserved.release()
            addresses = [f"127.0.0.1:{port}" for port in reserved.ports]
        self.addresses, self._prefix = addresses, prefix
        self.processes = {}

    def __exit__(self, *error):
        for index in self.processes:
            self.kill(index)

    def start(self, *indices):
        for index in indices or range(len(self.addresses)):
            config = {"cluster": {"worker": self.addresses}, "task": {"type": "worker", "index": index}}
            with open(self.directory / f"output-{index}.txt", "a") as output:
                self.processes[index] = subprocess.Popen(
                    [
                        *self._prefix(index),
                        sys.executable,
                        "-m",
                        "tests.synchronous.elastic.job",
                        str(self.directory),
                    ],
                    env={**os.environ, "TF_CONFIG": json.dumps(config), "CUDA_VISIBLE_DEVICES": "-1"},
                    cwd=ROOT,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                )
        return self

    def signal(self, index, number):
        with contextlib.suppress(ProcessLookupError):
            os.kill(preloaded.pid_of(self.processes[index].pid), number)

    def kill(self, index):
        if self.processes[index].poll() is None:
            self.signal(index, signal.SIGKILL)
            self.processes[index].kill()
        self.wait(index)

    def wait(self, index):
        return self.processes[index].wait(DEADLINE_SECONDS)

    def close_gate(self, step=0):
        """Slows training down from a step on."""
        (self.directory / "gate").write_text(str(step))
        return self

    def open_gate(self):
        (self.directory / "gate").write_text(str(10**9))

    def output(self, index):
        return (self.directory / f"output-{index}.txt").read_text()

    def notes(self, kind, by=None):
        texts = (path.read_text() for path in self.directory.glob("log-*.jsonl"))
        found = (json.loads(line) for text in texts for line in text.split("\n")[:-1])
        chosen = (
            note for note in found if note["kind"] == kind and (by is None or note["by"] == f"worker:{by}")
        )
        return sorted(chosen, key=lambda note: note["at"])

    def saved_steps(self):
        records = CheckpointDirectory(str(self.directory / "checkpoints")).records()
        assert not any(record.problem for record in records)
        return [record.step for record in records]

    def until(self, condition):
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not (found := condition()):
            is_alive = any(process.poll() is None for process in self.processes.values())
            outputs = "\n".join(
                f"--- worker:{index}\n{self.output(index)[-3000:]}" for index in self.processes
            )
            assert (is_alive or condition()) and time.monotonic() < deadline, outputs
            time.sleep(0.05)
        return found

    def until_step(self, step):
        self.until(lambda: any(note["step"] >= step for note in self.notes("step")))

    def until_members(self, *indices):
        """Waits until these workers, and no others, train in the processes that run now."""
        names = [f"worker:{index}" for index in indices]

        def is_member(index):
            last = self.notes("membership_changed", index)[-1:]
            return (
                last
                and last[0]["members"] == names
                and last[0]["pid"] == preloaded.pid_of(self.processes[index].pid)
            )

        self.until(lambda: all(map(is_member, indices)))

    def results(self, *indices):
        """Lets the job finish, and returns the results of workers that must succeed."""
        self.open_gate()
        for index in indices:
            assert self.wait(index) == 0, self.output(index)[-6000:]
        return [self.notes("result", index)[-1]["result"] for index in indices]


def one_device(directory, **settings):
    """Returns the result of a program in plain Keras."""
    with Workers(directory, 1, **settings) as workers:
        return workers.start().results(0)[0]


def assert_close(actual, expected, path="result"):
    if isinstance(expected, dict):
        assert actual.keys() == expected.keys(), path
        for key in expected:
            assert_close(actual[key], expected[key], f"{path}.{key}")
    elif (
        isinstance(expected, list) and any(isinstance(one, list) for one in expected) and "state" in path[-6:]
    ):
        for index, pair in enumerate(zip(actual, expected, strict=True)):
            assert_close(*pair, f"{path}[{index}]")
    else:
        np.testing.assert_allclose(actual, expected, rtol=0, atol=TOLERANCE, err_msg=path)
