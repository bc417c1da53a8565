"""Gives the tasks of a job on this machine their ports, environment variables and CPUs."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence

from tfdist_ext._src.cluster.host.cpus import num_cpus
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.jobs.plan import (
    HOST,
    JobShape,
    cluster_variables,
    host_variables,
    tasks_with_address,
)
from tfdist_ext._src.tools.launch.tuning.settings import Settings, WorkerRuntime, worker_runtime


class LocalJob:
    """Plans each attempt of a local job.

    Args:
        inherited: The environment that all tasks start from.
        secret: The cluster secret.
        num_threads: CPU threads to divide among the tasks, in place of the environment's and the settings' counts.
        settings: Runtime settings for the tasks that train, or None.
        announce: Receives a message with the addresses of each attempt.
    """

    def __init__(
        self,
        inherited: Mapping[str, str],
        secret: str,
        *,
        num_threads: int | None = None,
        settings: Settings | None = None,
        announce: Callable[[str], None] = lambda text: None,
    ):
        self._inherited, self._secret, self._announce = inherited, secret, announce
        self._num_threads, self._settings = num_threads, settings
        self._runtimes: dict[Task, WorkerRuntime] = {}

    def plan(self, shape: JobShape, restart_count: int) -> dict[Task, dict[str, str]]:
        """Returns the tasks of an attempt with all their variables, on new ports."""
        shares = self.divide(shape, shape.tasks())
        addressed = tasks_with_address(shape)
        reserved = ReservedPorts(len(addressed))
        of_cluster = cluster_variables(
            shape, reserved.ports, [HOST] * len(addressed), self._secret, restart_count
        )
        places = ", ".join(
            f"{task} at {HOST}:{port}" for task, port in zip(addressed, reserved.ports, strict=True)
        )
        self._announce(f"starting {places}{', and evaluator:0' if shape.evaluator else ''}")
        reserved.release()
        return {task: {**shares[task], **own} for task, own in of_cluster.items()}

    def divide(self, shape: JobShape, tasks: Sequence[Task]) -> dict[Task, dict[str, str]]:
        """Divides this machine among some tasks of a job, and returns their variables except those of the cluster."""
        inherited, trainers = self._inherited, [task for task in tasks if task.type != "evaluator"]
        if self._settings is not None:
            settings = dataclasses.replace(self._settings, num_workers=len(trainers))
            self._runtimes = {
                task: worker_runtime(settings, index, inherited=inherited)
                for index, task in enumerate(trainers)
            }
            # Workers differ only in their CPUs.
            inherited = {**inherited, **next(iter(self._runtimes.values())).variables}
        return host_variables(
            shape,
            tasks,
            num_threads=self._num_threads or num_cpus(),
            inherited=inherited,
            force=self._num_threads is not None,
        )

    def cpus_of(self, task: Task) -> tuple[int, ...] | None:
        """Returns the CPUs to which a task of the current attempt is pinned, or None."""
        return self._runtimes[task].cpus if task in self._runtimes else None
