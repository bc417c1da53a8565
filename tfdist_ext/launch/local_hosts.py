"""Places the tasks of an elastic job on this machine."""

from __future__ import annotations

import pathlib
from collections.abc import Callable, Sequence

from tfdist_ext.cluster import Task
from tfdist_ext.launch.plan import JobShape
from tfdist_ext.launch.supervision.task_files import TaskFiles


class LocalHosts:
    """The `Hosts` of `tfdist-ext run --elastic`.

    Args:
        plan: Returns the tasks and their variables for a shape and a restart count.
        folder: A temporary directory.
    """

    def __init__(self, plan: Callable[[JobShape, int], dict[Task, dict[str, str]]], folder: pathlib.Path):
        self._plan, self._folder = plan, folder
        self._files: dict[Task, TaskFiles] = {}

    def plan_attempt(
        self, shape: JobShape, restart_count: int, lost: Sequence[Task]
    ) -> dict[Task, dict[str, str]]:
        """See `Hosts`."""
        environments = self._plan(shape, restart_count)
        self._files = {
            task: TaskFiles(self._folder / f"{restart_count}-{task.type}-{task.index}")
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
