"""A cluster of real processes for the tests of this folder: a chief that runs functions, and tasks that serve."""

from __future__ import annotations

import os
import queue
import signal
import time

from tests.support.slow_link import SlowLink
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.tools.testing.worker_process import WorkerProcess
from tfdist_ext.cluster import ClusterSpecification, Task, to_tf_config
from tfdist_ext.testing import lab

DEADLINE_SECONDS = 60.0


def serve(timeout_seconds=600.0, host=None):
    """What a ps or a worker runs: the strategy serves, and its exit code is that of the process."""
    import tfdist_ext

    if host is not None:
        lab.enter(host)
    try:
        tfdist_ext.ParameterServerStrategy(startup_timeout_seconds=timeout_seconds)
    except SystemExit as end:
        os._exit(end.code)


class Cluster:
    """One chief, workers and ps on free ports of this machine; what runs at the end of the `with` is killed.

    Args:
        num_workers: Workers.
        num_ps: Parameter servers.
        spare: Whether a process waits to take the place of one that is killed.
        hosts: `lab.Host` by task, for all tasks if the network between them matters.
        timeout_seconds: `startup_timeout_seconds` of those that serve.
        megabytes: Megabytes a second that a task can send, by task; all others are as fast as this machine.

    Attributes:
        jobs: Addresses by job.
        processes: The process that runs, or ran last, as each task.
        links: `SlowLink` of each task of `megabytes`.
    """

    def __init__(
        self, *, num_workers=2, num_ps=1, spare=True, hosts=None, timeout_seconds=600.0, megabytes=None
    ):
        counts = {"chief": 1, "worker": num_workers, "ps": num_ps}
        reserved = ReservedPorts(sum(counts.values()))
        ports = iter(reserved.ports)
        self._hosts, self._timeout_seconds = hosts or {}, timeout_seconds

        def address(task):
            return f"{self._hosts[task].address if hosts else '127.0.0.1'}:{next(ports)}"

        self.jobs = {job: [address(Task(job, i)) for i in range(count)] for job, count in counts.items()}
        reserved.release()
        # A task listens at its own address, and the others reach it through its link.
        self._own, self.links = {}, []
        for task, rate in (megabytes or {}).items():
            own = self._own[task] = self.jobs[task.type][task.index]
            self.links.append(SlowLink(int(own.rpartition(":")[2]), rate))
            self.jobs[task.type][task.index] = f"127.0.0.1:{self.links[-1].port}"
        self._all = []
        self._answers = queue.SimpleQueue()
        tasks = [Task(job, index) for job, count in counts.items() for index in range(count)]
        self.processes = {task: self._process() for task in tasks}
        self.chief = self.processes[Task("chief", 0)]
        # Imports TensorFlow while the others train: a killed worker comes back at once.
        self._spare = self._process() if spare else None
        for task in tasks:
            if task.type != "chief":
                self._serve(task)

    def _process(self):
        process = WorkerProcess()
        self._all.append(process)
        return process

    def _serve(self, task):
        arguments = {"timeout_seconds": self._timeout_seconds}
        if task in self._hosts:
            arguments["host"] = self._hosts[task].pid
        path = "tests.parameter_server.jobs.cluster:serve"
        self._begin(self.processes[task], task, path, arguments, queue.SimpleQueue())

    def _begin(self, process, task, function, arguments, inbox):
        process.wait_until_ready()
        jobs = {job: list(addresses) for job, addresses in self.jobs.items()}
        if task in self._own:
            jobs[task.type][task.index] = self._own[task]
        job = {
            "function": function,
            "arguments": arguments,
            "tf_config": to_tf_config(ClusterSpecification.from_jobs(jobs, task=task)),
            "reset": False,
        }
        process.request(job, inbox, 0)

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        for process in self._all:
            process.send_signal(signal.SIGCONT)
            process.kill()
        for link in self.links:
            link.close()

    def begin(self, function, module="programs", **arguments):
        """Starts a function of a module of this folder on the chief, which knows everybody's pid."""
        pids = {str(task): process.pid for task, process in self.processes.items()}
        path = f"tests.parameter_server.jobs.{module}:{function}"
        self.chief.lines.clear()
        self._begin(self.chief, Task("chief", 0), path, {**arguments, "pids": pids}, self._answers)

    def result(self, timeout_seconds=DEADLINE_SECONDS):
        """Waits for the end of the function on the chief; returns what it returned."""
        try:
            _, answer = self._answers.get(timeout=timeout_seconds)
        except queue.Empty:
            stacks = self.chief.stacks()
            raise AssertionError(f"no answer in {timeout_seconds} s:\n{stacks}\n{self.output()}") from None
        assert answer is not None and "result" in answer, f"{answer}\n{self.output()}"
        return answer["result"]

    def is_running(self):
        """Returns whether the function on the chief has yet to return."""
        return self._answers.empty()

    def run(self, function, timeout_seconds=DEADLINE_SECONDS, **arguments):
        """`begin` and `result`."""
        self.begin(function, **arguments)
        return self.result(timeout_seconds)

    def wait_for(self, text):
        """Waits for a line that the chief writes; returns it. The end of its function before is a failure."""
        deadline = time.monotonic() + DEADLINE_SECONDS
        while True:
            try:
                return self.chief.wait_for(text, 0.5)
            except TimeoutError:
                if not self._answers.empty():
                    raise AssertionError(f"ended without {text!r}: {self.result()}") from None
                if time.monotonic() > deadline:
                    raise

    def chief_lines(self):
        """Returns what the chief has written since its present function began."""
        return list(self.chief.lines)

    def output(self):
        """Returns the last lines of the chief."""
        return "\n".join(self.chief.last_lines(60))

    def restart(self, job, index):
        """Starts a task again at its address, in a process that has imported TensorFlow already."""
        task = Task(job, index)
        self.processes[task].exit_code(DEADLINE_SECONDS)
        self.processes[task], self._spare = self._spare, self._process()
        self._serve(task)

    def kill_chief(self):
        """Kills the chief as `kill -9` does."""
        self.chief.send_signal(signal.SIGKILL)

    def signal(self, job, index, signum):
        """Sends a signal to a task."""
        self.processes[Task(job, index)].send_signal(signum)

    def exit_code(self, job, index, timeout_seconds=DEADLINE_SECONDS):
        """Waits for the end of a task; returns its exit code."""
        return self.processes[Task(job, index)].exit_code(timeout_seconds)

    def finish(self, timeout_seconds=DEADLINE_SECONDS):
        """Lets the chief's process end by itself; returns its exit code, None if it does not end."""
        self.chief._shut_down()
        return self.chief.exit_code(timeout_seconds)
