"""Supervises an elastic job, whose number of workers may change."""

from __future__ import annotations

import pathlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle.elastic_launch import RESTART
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.launch.supervision.decisions import (
    Action,
    Phase,
    Restart,
    Rules,
    SendSignal,
    ending,
)
from tfdist_ext._src.tools.launch.supervision.elastic_decisions import ElasticDecisions, WorkerRange
from tfdist_ext._src.tools.launch.supervision.restarts import RestartRules
from tfdist_ext._src.tools.launch.supervision.supervisor import StartTask, Supervisor

# Restarts of the whole group, unless the user chooses. Without any, restart mode could not recover.
DEFAULT_MAX_RESTARTS = 3


class Hosts(Protocol):
    """Where the tasks of an elastic job run."""

    def plan_attempt(
        self, shape: JobShape, restart_count: int, lost: Sequence[Task]
    ) -> Mapping[Task, Mapping[str, str]]:
        """Returns the tasks of an attempt with their variables, avoiding the hosts of the `lost` tasks.

        It may have fewer workers than `shape` if hosts are missing, but at least `min_workers`.
        """

    def modes(self) -> Mapping[Task, str]:
        """Returns the recovery modes that tasks have announced."""

    def reset(self, task: Task) -> None:
        """Forgets the announcement of a task that is about to restart."""

    def mark_finished(self) -> None:
        """Tells all workers that training has finished."""


class ElasticSupervisor(Supervisor):
    """Runs an elastic job to its end.

    Args:
        command: See `Supervisor`.
        hosts: Where the tasks run.
        shape: All tasks, including spares.
        bounds: The allowed number of workers.
        rules: See `Supervisor`.
        restart_rules: See `Supervisor`.
        log_dir: See `Supervisor`.
        cpus_of: See `Supervisor`.
        as_one_process: See `Supervisor`. The output follows the leader when another worker takes over.
    """

    _decisions: ElasticDecisions

    def __init__(
        self,
        command: Sequence[str] | StartTask,
        hosts: Hosts,
        *,
        shape: JobShape,
        bounds: WorkerRange,
        rules: Rules,
        restart_rules: RestartRules,
        log_dir: pathlib.Path | None = None,
        cpus_of: Callable[[Task], Collection[int] | None] = lambda task: None,
        as_one_process: bool = False,
    ):
        self._can_change_leader = as_one_process and not shape.num_ps
        super().__init__(
            command,
            self._plan_attempt,
            rules=rules,
            restart_rules=restart_rules,
            log_dir=log_dir,
            cpus_of=cpus_of,
            as_one_process=as_one_process,
        )
        self._hosts, self._shape, self._bounds = hosts, shape, bounds
        self._num_available = shape.num_trainers

    def _plan_attempt(self, restart_count: int) -> dict[Task, dict[str, str]]:
        shape = self._shape.with_trainers(self._num_available)
        lost = self._decisions.lost if restart_count else []
        if restart_count and self._decisions.mode == RESTART:
            self._num_available = self._decisions.num_workers_left(self._num_available)
            shape = shape.with_trainers(min(self._num_available, self._bounds.max_workers))
            self._say(f"these workers cannot regroup in place; restarting with {shape.num_trainers}")
        planned = self._hosts.plan_attempt(shape, restart_count, lost)
        shared = {environment.ELASTIC: str(self._bounds)}
        if self._can_change_leader:
            shared[environment.FOLLOWS_LEADER] = "1"
        return {task: {**own, **shared} for task, own in planned.items()}

    def _new_decisions(self) -> ElasticDecisions:
        return ElasticDecisions(list(self._environments), self._rules, self._bounds)

    def _final_reason(self) -> str | None:
        return self._decisions.final_reason

    def _timed_out(self) -> list[Action]:
        if names := ", ".join(map(str, self._decisions.left_behind)):
            self._say(f"training has finished; killing {names}, which left the group and did not exit")
        return super()._timed_out()

    def _task_exited(self, task: Task, code: int) -> list[Action]:
        decisions = self._decisions
        if decisions.phase is Phase.TRAINING:
            decisions.announced(self._hosts.modes())
        had_finished = decisions.has_finished
        actions = super()._task_exited(task, code)
        if decisions.has_finished and not had_finished:
            self._hosts.mark_finished()
            if starting := [str(action.task) for action in actions if isinstance(action, SendSignal)]:
                self._console.narrate(
                    f"training has finished; stopping {', '.join(starting)}, which had not joined yet"
                )
        elif had_finished and code and decisions.first_failure is None:
            self._say(f"{task} {ending(code)} after training had finished")
        if decisions.has_lost_leader and task in decisions.workers:
            self._say(
                "the leader was lost after training. A restart from the last checkpoint repeats its remaining work, "
                "such as an export"
            )
        return actions

    def _perform(self, action: Action) -> None:
        if isinstance(action, Restart):
            self._hosts.reset(action.task)
        super()._perform(action)
