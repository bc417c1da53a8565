"""Decides how an elastic job continues when a worker exits. Pure.

Workers that regroup in place:

- A failed worker restarts alone. When its restarts are used up, the job continues without it, or fails if fewer than
  `min_workers` would remain.
- When all workers have failed, the training state is lost, and the group restarts from the last checkpoint.
- A worker exits with 0 only when training has finished. Workers that are still starting are then killed, and so,
  after the grace period, are those that did not train last, such as a frozen one.
- The group restarts if the last leader is lost before the end of its program, where it may export the model.

Workers that cannot regroup stop together, and the group restarts without the lost ones. With parameter servers, only
the first rule applies.
"""

from __future__ import annotations

import dataclasses
import signal
from collections.abc import Mapping, Sequence

from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.lifecycle.elastic_launch import FINISHED, REGROUP, RESTART
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.supervision.decisions import Action, JobDecisions, Phase, Rules, SendSignal

# Errors on all workers within this time have one cause, even if the first workers are already back.
COMMON_ERROR_SECONDS = 10.0


@dataclasses.dataclass(frozen=True)
class WorkerRange:
    """The fewest and the most workers that train."""

    min_workers: int
    max_workers: int

    def __post_init__(self) -> None:
        counts = self.min_workers, self.max_workers
        if any(type(count) is not int for count in counts) or not 1 <= self.min_workers <= self.max_workers:
            raise ValueError(
                f"Argument `elastic` must be (MIN, MAX) with 1 <= MIN <= MAX; received {counts}."
            )

    def __str__(self) -> str:
        return f"{self.min_workers}:{self.max_workers}"


class ElasticDecisions(JobDecisions):
    """The state machine of one attempt of an elastic job.

    Attributes:
        workers: The tasks that train, which include a chief unless there are parameter servers.
        mode: The recovery mode that the workers announced, or None before the first one did.
        lost: The workers that caused a restart of the group in restart mode.
        has_finished: Whether a worker has reported the end of training by exiting with 0.
        has_lost_leader: Whether the attempt failed because the leader was lost after training.
        final_reason: Why a restart of the group would not help, or None.
    """

    def __init__(self, tasks: Sequence[Task], rules: Rules, bounds: WorkerRange):
        super().__init__(tasks, rules)
        roles = {task: outcome.role_of(task.type, has_ps=self._has_ps, is_elastic=True) for task in tasks}
        self.workers = [task for task, role in roles.items() if role is outcome.Role.REPLACEABLE]
        self.mode: str | None = None
        self.lost: list[Task] = []
        self.has_finished = self.has_lost_leader = False
        self.final_reason: str | None = None
        self._bounds = bounds
        # The workers whose current process has created its strategy.
        self._announced: set[Task] = set()
        # The workers whose program has ended, even if the process is still shutting down, with their last members.
        self._finishing: dict[Task, list[str]] = {}
        self._last_members: list[str] = []
        self._failure_codes: dict[Task, int] = {}
        self._errors_at: dict[Task, float] = {}

    def announced(self, modes: Mapping[Task, str]) -> None:
        """Takes the modes that the current processes of the workers have announced so far."""
        for task, text in modes.items():
            mode, *members = text.split()
            if task in self.workers and task in self.running:
                self._announced.add(task)
                self.mode = REGROUP if mode == FINISHED else mode
                if mode == FINISHED:
                    self._finishing[task] = members

    @property
    def left_behind(self) -> list[Task]:
        """The running workers that did not train last, once training has finished."""
        if self.phase is not Phase.TRAINING or not self._last_members:
            return []
        return [task for task in self.workers if task in self.running and str(task) not in self._last_members]

    def tick(self, time: float) -> list[Action]:
        """See `JobDecisions`."""
        if self.phase is not Phase.TRAINING or self.deadline is None or time < self.deadline:
            return super().tick(time)
        self.deadline = None
        return [SendSignal(task, signal.SIGKILL) for task in self.left_behind]

    def task_exited(self, task: Task, code: int, time: float) -> list[Action]:
        """See `JobDecisions`."""
        if task not in self.workers:
            return super().task_exited(task, code, time)
        if self.mode == RESTART:
            self._note_lost(task, code)
        if self.mode == RESTART or self.phase is not Phase.TRAINING:
            return super().task_exited(task, code, time)
        if code == 0:
            return [*self._finish(task, time), *self._ended(task, time)]
        # An error after training, as in an export, is the program's. A kill matters only on the leader.
        is_after_training = self.has_finished or self._finishing.keys() - {task}
        if is_after_training and code > 0 and code != outcome.PREEMPTED and task in self._announced:
            self.final_reason = "training had finished"
            return self._fail(task, code, time)
        if self.has_finished:
            self._failure_codes.setdefault(task, code)
            return self._ended(task, time)
        return self._worker_failed(task, code, time)

    def num_workers_left(self, num_available: int) -> int:
        """Returns how many of the available workers remain for a restart of the group."""
        return max(self._bounds.min_workers, num_available - len(self.lost))

    def _worker_failed(self, task: Task, code: int, time: float) -> list[Action]:
        self._announced.discard(task)
        self._finishing.pop(task, None)
        self._failure_codes[task] = code
        if code > 0:
            self._errors_at[task] = time
        response = outcome.response(outcome.Role.REPLACEABLE, outcome.exit_of(code))
        if response.action is outcome.Action.END_JOB:
            return self._fail(task, code, time)
        has_restarts = self._may_restart(task, response)
        if not has_restarts and len(self.workers) - len(self.retired) <= self._bounds.min_workers:
            self.final_reason = f"too few workers have restarts left for --elastic {self._bounds}"
            return self._fail(task, code, time)
        if not self._has_ps and self._all_failed(task, time):
            return self._fail(task, code, time)
        if has_restarts:
            self.running.remove(task)
            return self._restart_exited(task, response)
        self.retired.append(task)
        return super().task_exited(task, 0, time)

    def _all_failed(self, failed: Task, time: float) -> bool:
        others = [task for task in self.workers if task in self.running and task != failed]
        if not any(task in self._announced or task not in self._restarted for task in others):
            return True
        # Spares survive an error of the program, but they have no training state.
        num_errors = sum(time - at <= COMMON_ERROR_SECONDS for at in self._errors_at.values())
        return num_errors >= min(len(others) + 1, self._bounds.max_workers)

    def _ended(self, task: Task, time: float) -> list[Action]:
        """Removes a worker that is not restarted. After the last one, checks that the leader has finished."""
        leader = next((one for one in self.workers if [str(one)] == self._last_members[:1]), None)
        is_last = [one for one in self.workers if one in self.running] == [task]
        if is_last and leader is not None and leader in self._failure_codes and leader not in self._finishing:
            self.has_lost_leader = True
            self.running.remove(task)
            return self._fail_with(leader, self._failure_codes[leader], time)
        return super().task_exited(task, 0, time)

    def _finish(self, finished: Task, time: float) -> list[Action]:
        if not self._last_members and self._finishing.get(finished):
            self._last_members = self._finishing[finished]
            self.deadline = time + self._rules.grace_seconds
        if self.has_finished or self.mode != REGROUP:
            return []
        self.has_finished = True
        starting = [task for task in self.workers if task in self.running and task not in self._announced]
        return [SendSignal(task, signal.SIGKILL) for task in starting if task != finished]

    def _note_lost(self, task: Task, code: int) -> None:
        """Tells lost workers from the survivors, which exit with an error of their own or are stopped."""
        if code == -signal.SIGKILL and self.phase in (Phase.TRAINING, Phase.STOPPING):
            first = self.first_failure
            if first is not None and first.code > 0 and first.task in self.lost:
                self.lost.remove(first.task)  # A survivor's exit was seen first.
            self.lost.append(task)
        elif code != 0 and self.phase is Phase.TRAINING:
            self.lost.append(task)

    def _fail(self, task: Task, code: int, time: float) -> list[Action]:
        self.running.remove(task)
        return self._fail_with(task, code, time)
