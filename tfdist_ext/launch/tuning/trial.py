"""Runs a script once under some settings, and kills it as soon as its workers have reported."""

from __future__ import annotations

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

from tfdist_ext.cluster import environment
from tfdist_ext.launch.local_job import LocalJob
from tfdist_ext.launch.mpi import LocalMpi
from tfdist_ext.launch.plan import JobShape
from tfdist_ext.launch.run import secret_of_job
from tfdist_ext.launch.supervision.children import Child, Guard
from tfdist_ext.launch.supervision.decisions import ending
from tfdist_ext.launch.tuning.measurement import (
    HIDE_CHECKPOINTS,
    READ_CHECKPOINT,
    Failure,
    Measurement,
    ResultFile,
)
from tfdist_ext.launch.tuning.settings import Settings

_PROBE = "tfdist_ext.launch.tuning.probe"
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
            [sys.executable], ["-m", "tfdist_ext.launch.train", "--drawn-seed=0", *arguments], variables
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


def _is_python(word: str) -> bool:
    return bool(_PYTHON.fullmatch(pathlib.PurePath(word).name))


def run_trial(
    command: PythonCommand,
    settings: Settings,
    *,
    seconds: float,
    timeout_seconds: float,
    on_wait: Callable[[], None] = lambda: None,
) -> Measurement | Failure:
    """Measures one candidate. However it ends, its processes and temporary files are gone afterwards.

    Args:
        command: The user's command.
        settings: The candidate.
        seconds: How long to measure.
        timeout_seconds: The limit for the whole trial, including the script's start.
        on_wait: Called several times per second.

    Raises:
        OSError: A worker cannot be started or ended.
    """
    deadline = time.monotonic() + timeout_seconds
    attempt = functools.partial(_attempt, command, settings, seconds, deadline, on_wait)
    with tempfile.TemporaryDirectory(prefix="tfdist_ext-tune-") as name:
        folder = pathlib.Path(name)
        result = attempt(folder)
        if (
            isinstance(result, Failure)
            and (folder / READ_CHECKPOINT).exists()
            and time.monotonic() < deadline
        ):
            # A job that has finished may skip its training, so it is measured like a new one.
            (fresh := folder / "again").mkdir()
            (fresh / HIDE_CHECKPOINTS).touch()
            if isinstance(again := attempt(fresh), Measurement):
                return again
    return result


def _attempt(
    command: PythonCommand,
    settings: Settings,
    seconds: float,
    deadline: float,
    on_wait: Callable[[], None],
    folder: pathlib.Path,
) -> Measurement | Failure:
    job = LocalJob({**environment.inherited(), **command.variables}, secret_of_job(), settings=settings)
    timeout_seconds = deadline - time.monotonic()
    with contextlib.ExitStack() as stack:
        guard = stack.enter_context(contextlib.closing(Guard()))
        shape, workers = JobShape(num_workers=settings.num_workers), []
        mpi = stack.enter_context(LocalMpi([], job.plan, shape)) if settings.uses_mpi else None
        try:
            environments = (mpi or job).plan(shape, 0)
        except OSError as error:
            return Failure(" ".join(str(error).split()))
        start = [*(mpi.command if mpi else []), *command.interpreter, "-m", _PROBE]
        for task, variables in environments.items():
            own = folder / f"worker-{task.index}"
            own.mkdir()
            probed = [*start, str(own), str(seconds), *command.program]
            workers.append(_Worker(probed, variables, job.cpus_of(task), guard, ResultFile(own)))
            stack.callback(workers[-1].kill)
        while time.monotonic() < deadline:
            results = [worker.result() for worker in workers]
            if failures := [result for result in results if isinstance(result, Failure)]:
                return failures[0]
            measured = [result for result in results if isinstance(result, Measurement)]
            if len(measured) == len(workers):
                return dataclasses.replace(measured[0], peak_bytes=sum(one.peak_bytes for one in measured))
            on_wait()
            time.sleep(_POLL_SECONDS)
        return Failure(f"no result within {timeout_seconds:.0f} s", tuple(workers[0].child.last_lines))


class _Silent:
    def write(self, name: str, lines: list[str]) -> None:
        """Drops the lines; `Child` keeps the last ones."""


class _Worker:
    def __init__(
        self,
        command: Sequence[str],
        variables: dict[str, str],
        cpus: tuple[int, ...] | None,
        guard: Guard,
        file: ResultFile,
    ):
        self._file, self._code, self._has_exited = file, 0, threading.Event()
        self.child = Child(
            "worker", command, variables, printers=(_Silent(), _Silent()), log_file=None, guard=guard,
            on_exit=self._exited, cpus=cpus,
        )  # fmt: skip

    def _exited(self, code: int) -> None:
        self._code = code
        self._has_exited.set()

    def result(self) -> Measurement | Failure | None:
        has_exited = self._has_exited.is_set()  # First, so that a result written before the exit is seen.
        if (reported := self._file.read()) is not None or not has_exited:
            return reported
        self.child.join_output(_EXIT_SECONDS)
        lines = tuple(self.child.last_lines)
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
        self.child.send_signal(signal.SIGKILL)
        if not self._has_exited.wait(_KILL_SECONDS):
            raise OSError(
                f"process {self.child.pid} still runs {_KILL_SECONDS:.0f} s after SIGKILL, and would compete with "
                "further trials. Check the GPU driver and the file systems that the script reads"
            )
