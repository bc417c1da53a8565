"""Replaces a single killed worker of a fixed job, if all workers have announced that they can take in a new one.

A replacement uses up one restart. If any worker exits before the new one has announced that it has joined, that restart
becomes one of the whole job.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.launch.supervision.decisions import (
    Action,
    Failure,
    JobDecisions,
    Phase,
    Restart,
    Rules,
)
from tfdist_ext._src.tools.launch.supervision.elastic_supervisor import Hosts
from tfdist_ext._src.tools.launch.supervision.exit_order import Blame
from tfdist_ext._src.tools.launch.supervision.restarts import GroupRestarts
from tfdist_ext._src.tools.launch.supervision.supervisor import Exited, StartTask, Supervisor


class ReplacingDecisions(JobDecisions):
    """The state machine of one attempt.

    Attributes:
        modes: What the current process of each worker has announced.
    """

    def __init__(self, tasks: Sequence[Task], rules: Rules, restarts: GroupRestarts):
        super().__init__(tasks, rules)
        self.modes: Mapping[Task, str] = {}
        self._restarts = restarts
        self._trainers = [task for task in tasks if task.type != "evaluator"]
        self._replaced: Failure | None = None

    @property
    def pending(self) -> Failure | None:
        """The failure of the worker whose replacement has not joined yet."""
        return self._replaced if self._replaced and self._replaced.task not in self.modes else None

    def task_exited(self, task: Task, code: int, time: float) -> list[Action]:
        """See `JobDecisions`."""
        if self.phase is not Phase.TRAINING or task not in self._trainers:
            return super().task_exited(task, code, time)
        if (pending := self.pending) is not None:
            self._restarts.give_back()
            self.running.remove(task)
            return self._fail_with(pending.task, pending.code, time)
        is_killed = code < 0 and -code not in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
        are_ready = all(elastic_launch.place_in(self.modes.get(one, "")) for one in self._trainers)
        if is_killed and are_ready and (number := self._restarts.take()):
            self._replaced = Failure(task, code)
            return [Restart(task, number)]
        return super().task_exited(task, code, time)


class ReplacingSupervisor(Supervisor):
    """Runs a job of `train`. See `ElasticSupervisor` for the arguments."""

    _decisions: ReplacingDecisions

    def __init__(self, command: Sequence[str] | StartTask, hosts: Hosts, *, shape: JobShape, **options: Any):
        super().__init__(command, self._plan_attempt, **options)
        self._hosts, self._shape = hosts, shape
        self._restarts_of_a_task = options["restart_rules"].max_restarts

    def _plan_attempt(self, restart_count: int) -> dict[Task, dict[str, str]]:
        planned = self._hosts.plan_attempt(self._shape, restart_count, ())
        return {task: {**own, environment.REPLACEMENT: "1"} for task, own in planned.items()}

    def _new_decisions(self) -> ReplacingDecisions:
        return ReplacingDecisions(list(self._environments), self._rules, self._restarts)

    def _blame(self, exited: Exited) -> Blame:
        if self._decisions.phase is Phase.TRAINING:
            self._decisions.modes = self._hosts.modes()
        return Blame.CAUSE if self._decisions.pending else super()._blame(exited)

    def _perform(self, action: Action) -> None:
        if isinstance(action, Restart):
            task = action.task
            own = {**self._environments[task], environment.REPLACEMENT: self._decisions.modes[task]}
            self._environments = {**self._environments, task: own}
            self._hosts.reset(task)
            self._decisions.modes = {}
        super()._perform(action)
