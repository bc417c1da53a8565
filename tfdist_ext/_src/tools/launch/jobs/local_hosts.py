"""Runs the tasks of a job on this machine, as plain processes or as the ranks of an MPI job."""

from __future__ import annotations

import contextlib
import pathlib
import tempfile
from collections.abc import Collection, Sequence
from typing import Self

from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.jobs.local_job import LocalJob
from tfdist_ext._src.tools.launch.jobs.mpi import LocalMpi
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.launch.supervision.task_files import TaskFiles


class LocalHosts:
    """The `Job` of a launcher without `--hosts`.

    Args:
        command: What every task runs.
        local: Divides this machine among the tasks.
        shape: All tasks.
        uses_mpi: Whether the tasks that train are MPI ranks.

    Raises:
        ValueError: The job cannot use MPI.
    """

    def __init__(self, command: Sequence[str], local: LocalJob, shape: JobShape, *, uses_mpi: bool = False):
        self._local, self._shape, self._stack = local, shape, contextlib.ExitStack()
        self.command, self._plan = command, local.plan
        if uses_mpi:
            mpi = self._stack.enter_context(LocalMpi(command, local.plan, shape))
            self.command, self._plan = mpi.command, mpi.plan
        self._files: dict[Task, TaskFiles] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def prepare(self) -> None:
        """See `Job`."""

    def plan(self, restart_count: int) -> dict[Task, dict[str, str]]:
        """See `Job`."""
        return self._plan(self._shape, restart_count)

    def cpus_of(self, task: Task) -> Collection[int] | None:
        """See `Job`."""
        return self._local.cpus_of(task)

    def finish(self, code: int) -> int:
        """See `Job`."""
        return code

    def plan_attempt(
        self, shape: JobShape, restart_count: int, lost: Sequence[Task]
    ) -> dict[Task, dict[str, str]]:
        """See `Hosts`."""
        environments = self._plan(shape, restart_count)
        folder = pathlib.Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="tfdist_ext-")))
        self._files = {
            task: TaskFiles(folder / f"{task.type}-{task.index}")
            for task in environments
            if not shape.num_ps and task.type != "evaluator"
        }
        for task, files in self._files.items():
            environments[task] |= files.variables()
        return environments

    def modes(self) -> dict[Task, str]:
        """See `Hosts`."""
        return {task: mode for task, files in self._files.items() if (mode := files.mode())}

    def reset(self, task: Task) -> None:
        """See `Hosts`."""
        if task in self._files:
            self._files[task].reset()

    def mark_finished(self) -> None:
        """See `Hosts`."""
        for files in self._files.values():
            files.mark_finished()
