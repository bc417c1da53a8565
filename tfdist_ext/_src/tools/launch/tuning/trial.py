"""Runs a script once under some settings, and kills it as soon as its workers have reported."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
import itertools
import pathlib
import re
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.commands.run import secret_of_job
from tfdist_ext._src.tools.launch.jobs.local_job import LocalJob
from tfdist_ext._src.tools.launch.jobs.mpi import LocalMpi
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.launch.supervision.children import NUM_LAST_LINES, Child, Guard, RunningTask
from tfdist_ext._src.tools.launch.supervision.decisions import ending
from tfdist_ext._src.tools.launch.tuning.measurement import (
    HIDE_CHECKPOINTS,
    READ_CHECKPOINT,
    Failure,
    Measurement,
    ResultFile,
)
from tfdist_ext._src.tools.launch.tuning.settings import Settings

_PROBE = "tfdist_ext._src.tools.launch.tuning.probe"
_PYTHON = re.compile(r"python[\d.]*t?")
_POLL_SECONDS, _EXIT_SECONDS = 0.1, 10.0
# A killed process holds its GPU until the driver has released its memory.
_KILL_SECONDS = 120.0


@dataclasses.dataclass(frozen=True)
class PythonCommand:
    """A command in two parts, between which a trial inserts its probe.

    Attributes:
        interpreter: Python with its options.
        program: A script, or `-m` and a module, with the arguments.
        variables: Environment variables that the program needs.
    """

    interpreter: list[str]
    program: list[str]
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)

    @classmethod
    def of_train(cls, arguments: Sequence[str]) -> PythonCommand:
        """Returns the command of one task of `tfdist-ext train` with these arguments."""
        # Without a fixed hash seed, the task would replace its process, and with it the probe.
        hash_seed = environment.variable("PYTHONHASHSEED") or ""
        variables = {"PYTHONHASHSEED": hash_seed if hash_seed.isdecimal() else "0"}
        return cls(
            [sys.executable],
            ["-m", "tfdist_ext._src.tools.launch.commands.train", "--drawn-seed=0", *arguments],
            variables,
        )

    @classmethod
    def of(cls, command: Sequence[str]) -> PythonCommand:
        """Splits a command that starts with Python or with an executable Python script.

        Raises:
            ValueError: It does neither. Under a wrapper, the script could run unprotected and overwrite checkpoints.
        """
        if not _is_python(command[0]):
            path = shutil.which(command[0]) or command[0]
            with open(path, "rb") as file:
                line = file.readline(4096).decode(errors="replace")
            if line.startswith("#!") and any(map(_is_python, line[2:].split())):
                return cls(line[2:].split(), [path, *command[1:]])
            raise ValueError(
                f"{command[0]!r} is not Python, which `tune` must start itself to protect the job's checkpoints. Put "
                "wrappers and variables before `tfdist-ext`, and end with: -- python train.py"
            )
        position = 1
        while position < len(command) and re.fullmatch(r"-[bBdEIOPqRsSuv]+|-[WX].*", command[position]):
            position += 2 if command[position] in ("-W", "-X") else 1
        program = list(command[position:])
        if not program or (program[0].startswith("-") and (program[0] != "-m" or len(program) == 1)):
            raise ValueError(
                "the command must name a script or a module: -- python train.py, or -- python -m train"
            )
        return cls(list(command[:position]), program)

    def probed(self, folder: str, seconds: float) -> list[str]:
        """Returns the command with the probe; see `probe.py` for the arguments."""
        return [*self.interpreter, "-m", _PROBE, folder, str(seconds), *self.program]


StartWorkers = Callable[
    [contextlib.ExitStack, PythonCommand, Settings, float, pathlib.Path], "list[Worker] | Failure"
]


def _is_python(word: str) -> bool:
    return bool(_PYTHON.fullmatch(pathlib.PurePath(word).name))


def start_locally(
    stack: contextlib.ExitStack,
    command: PythonCommand,
    settings: Settings,
    seconds: float,
    folder: pathlib.Path,
) -> list[Worker] | Failure:
    """Starts the workers of a trial on this host. They report in `folder`, and end with `stack`."""
    job = LocalJob({**environment.inherited(), **command.variables}, secret_of_job(), settings=settings)
    guard = stack.enter_context(contextlib.closing(Guard()))
    shape = JobShape(num_workers=settings.num_workers)
    mpi = stack.enter_context(LocalMpi([], job.plan, shape)) if settings.uses_mpi else None
    try:
        environments = (mpi or job).plan(shape, 0)
    except OSError as error:
        return Failure(" ".join(str(error).split()))
    probed = [*(mpi.command if mpi else []), *command.probed(str(folder.absolute()), seconds)]
    workers = []
    for task, variables in environments.items():
        start = functools.partial(Child, str(task), probed, variables, guard=guard, cpus=job.cpus_of(task))
        workers.append(Worker(start, task, "this host", folder))
        stack.callback(workers[-1].kill)
    return workers


def run_trial(
    command: PythonCommand,
    settings: Settings,
    *,
    seconds: float,
    timeout_seconds: float,
    on_wait: Callable[[], None] = lambda: None,
    start: StartWorkers = start_locally,
) -> Measurement | Failure:
    """Measures one candidate. However it ends, its processes and temporary files are gone afterwards.

    Args:
        command: The user's command.
        settings: The candidate.
        seconds: How long to measure.
        timeout_seconds: The limit for the whole trial, including the script's start.
        on_wait: Called several times per second.
        start: Starts the workers.

    Raises:
        OSError: A worker cannot be started or ended.
    """
    deadline = time.monotonic() + timeout_seconds

    def attempt(folder: pathlib.Path) -> Measurement | Failure:
        with contextlib.ExitStack() as stack:
            workers = start(stack, command, settings, seconds, folder)
            if isinstance(workers, Failure):
                return workers
            timeout = f"no result within {timeout_seconds:.0f} s"
            return _await_result(workers, deadline, on_wait) or Failure(timeout, tuple(workers[0].last_lines))

    with tempfile.TemporaryDirectory(prefix="tfdist_ext-tune-") as name:
        folder = pathlib.Path(name)
        result = attempt(folder)
        if (
            isinstance(result, Failure)
            and (folder / READ_CHECKPOINT).exists()
            and time.monotonic() < deadline
        ):
            # A job that has finished may skip its training, so it is measured like a new one.
            again = attempt(folder / HIDE_CHECKPOINTS)
            return again if isinstance(again, Measurement) else result
    return result


def _await_result(
    workers: Sequence[Worker], deadline: float, on_wait: Callable[[], None]
) -> Measurement | Failure | None:
    while time.monotonic() < deadline:
        results = [worker.result() for worker in workers]
        if failures := [result for result in results if isinstance(result, Failure)]:
            return failures[0]
        measured = [result for result in results if isinstance(result, Measurement)]
        if len(measured) == len(workers):
            peak_bytes: collections.Counter[str] = collections.Counter()
            for worker, one in zip(workers, measured, strict=True):
                peak_bytes[worker.host] += one.peak_bytes
            return dataclasses.replace(measured[0], peak_bytes=max(peak_bytes.values()))
        on_wait()
        time.sleep(_POLL_SECONDS)
    return None


class Worker:
    """One process of a trial. It is its own `Printer`.

    Args:
        start: Starts the process, given its `printers`, `log_file`, `attachment` and `on_exit`.
        task: Its task.
        host: The name of its host.
        folder: The local folder of the trial.
    """

    def __init__(self, start: Callable[..., RunningTask], task: Task, host: str, folder: pathlib.Path):
        self._task, self.host, self._file = task, host, ResultFile(folder / f"worker-{task.index}")
        self._code, self._has_exited = 0, threading.Event()
        self.last_lines: collections.deque[str] = collections.deque(maxlen=NUM_LAST_LINES)
        self._process = start(printers=(self, self), log_file=None, attachment=None, on_exit=self._exited)

    def write(self, name: str, lines: list[str]) -> None:
        """Keeps the last lines of the output."""
        self.last_lines.extend(lines)

    def _exited(self, code: int) -> None:
        self._code = code
        self._has_exited.set()

    def result(self) -> Measurement | Failure | None:
        """Returns what it has reported or why it has ended, or None while it runs."""
        has_exited = self._has_exited.is_set()  # First, so that a result written before the exit is seen.
        if (reported := self._file.read()) is not None or not has_exited:
            return reported
        if self._code == 0 and self._task.index:
            return (
                None  # Under `train`, the others end quietly if the leader fails, and only it has the reason.
            )
        self._process.join_output(_EXIT_SECONDS)
        lines = tuple(self.last_lines)
        if self._code == 0:
            return Failure(
                "the script ended without calling `fit`. If it skips finished work, give it a new directory",
                lines,
            )
        if self._code == -signal.SIGKILL:
            return Failure("the script was ended by SIGKILL, probably for lack of memory", lines)
        errors = (line for line in reversed(lines) if re.match(r"[\w.]+(Error|Exception): ", line))
        return Failure(": ".join([f"the script {ending(self._code)}", *itertools.islice(errors, 1)]), lines)

    def kill(self) -> None:
        """Sends SIGKILL, because a script may save its state on any other signal."""
        self._process.send_signal(signal.SIGKILL)
        if not self._has_exited.wait(_KILL_SECONDS):
            raise OSError(
                f"{self._task} still runs on {self.host} {_KILL_SECONDS:.0f} s after SIGKILL, and would compete with "
                "further trials. Check the GPU driver and the file systems that the script reads"
            )
