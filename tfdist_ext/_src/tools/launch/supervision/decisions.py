"""What does the supervisor do when a task ends, a signal comes, or time passes? Pure.

Time is an argument and actions are returned, so that every rule here is tested without a process:

- a failed task stops the job, and the first one to fail gives the job its name and its exit code;
- `cluster.outcome` says which tasks restart alone instead, and which exits count against their budget;
- once training is done (the chief of a job with ps, else everybody who trains, has ended well), the tasks
  that only serve get time to end by themselves, and are then stopped without blame;
- an evaluator gets a longer time to finish its last evaluation;
- a first signal is passed on, a second one kills;
- a closed terminal becomes SIGTERM with a longer time, so that the tasks save;
- tasks that save after Ctrl-C get a longer time, because the user can end the wait;
- so does a task that saves after the loss of a peer.
"""

from __future__ import annotations

import dataclasses
import enum
import signal
from collections.abc import Sequence

from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.lifecycle.outcome import exit_status
from tfdist_ext._src.cluster.specification import Task

SAVING_SECONDS = 3600.0
SURVIVOR_SECONDS = 300.0
# The least time that tasks get to save after the loss of their terminal or their launcher.
HANGUP_SECONDS = 120.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Rules:
    """What the user may choose.

    Attributes:
        grace_seconds: Time between asking tasks to stop and killing them; also what serving tasks get to end
            by themselves when training is done.
        worker_restarts: How often each worker that restarts alone may fail.
        evaluator_timeout_seconds: How long an evaluator may run after training; at least `grace_seconds`.
    """

    grace_seconds: float = 10.0
    worker_restarts: int = 3
    evaluator_timeout_seconds: float = 600.0

    def __post_init__(self):
        if not self.evaluator_timeout_seconds >= 0:
            raise ValueError(
                "Argument `evaluator_timeout_seconds` must not be negative; received "
                f"{self.evaluator_timeout_seconds}."
            )
        if self.grace_seconds < 0 or self.worker_restarts < 0:
            raise ValueError(
                "Arguments `grace_seconds` and `worker_restarts` must not be negative; received "
                f"{self.grace_seconds} and {self.worker_restarts}."
            )


@dataclasses.dataclass(frozen=True)
class Failure:
    """The first task that failed, and its code as `subprocess` gives it: negative for a signal."""

    task: Task
    code: int


@dataclasses.dataclass(frozen=True)
class Restart:
    """Start this task again. `attempt` is the number of its counted restarts, or None if this one is not counted."""

    task: Task
    attempt: int | None


@dataclasses.dataclass(frozen=True)
class SendSignal:
    """Send a signal to the process group of a task."""

    task: Task
    signum: int


@dataclasses.dataclass(frozen=True)
class Finish:
    """No task runs any more: the job ends with this exit code, and this failure is to be told."""

    code: int
    first_failure: Failure | None


Action = Restart | SendSignal | Finish


class Phase(enum.Enum):
    """Where a job is in its life."""

    TRAINING = "training"
    DRAINING = "training is done, the serving tasks may end by themselves"
    STOPPING = "the tasks were asked to stop"
    KILLING = "the tasks were killed"
    DONE = "no task runs"


def ending(code: int) -> str:
    """Says how a process ended.

    Args:
        code: Its return code as `subprocess` gives it.

    Returns:
        A phrase.

    Example:
        >>> ending(3), ending(-9)
        ('ended with exit code 3', 'was killed by SIGKILL')
    """
    if code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


class JobDecisions:
    """The state machine of one job; every method returns the actions to take, in order.

    Attributes:
        phase: Where the job is.
        running: The tasks that run, or are about to be restarted.
        workers: The tasks that may restart alone.
        retired: Those that have used up their restarts.
        deadline: When `tick` must be called, or None.
        first_failure: The first failure that was not mended by a restart.
        failed_at: The time of it.
        was_interrupted: Whether a signal came from outside.
    """

    def __init__(self, tasks: Sequence[Task], rules: Rules):
        self.phase = Phase.TRAINING
        self.running = list(tasks)
        self.deadline: float | None = None
        self.first_failure: Failure | None = None
        self.failed_at: float | None = None
        self.was_interrupted = False
        self._rules = rules
        self._has_ps = any(task.type == "ps" for task in tasks)
        self._leaders = _leaders(tasks)
        self.workers = [task for task in tasks if self._role_of(task) is outcome.Role.REPLACEABLE]
        self.retired: list[Task] = []
        self._num_failures = dict.fromkeys(tasks, 0)
        self._restarted: set[Task] = set()
        self._interrupted_by: int | None = None
        self._training_ended_at = self._stopped_at = 0.0

    @property
    def awaits_evaluator(self) -> bool:
        """Whether training has finished and an evaluator is still running."""
        return self.phase is Phase.DRAINING and any(task.type == "evaluator" for task in self.running)

    @property
    def draining_seconds(self) -> float:
        """How long the remaining tasks may run after training."""
        return max(
            self._rules.grace_seconds, self._rules.evaluator_timeout_seconds if self.awaits_evaluator else 0
        )

    def task_exited(self, task: Task, code: int, time: float) -> list[Action]:
        """Reacts to the end of a task.

        Args:
            task: A running task.
            code: Its return code; negative for a signal.
            time: Now, in seconds.

        Returns:
            What to do.
        """
        self.running.remove(task)
        response = outcome.response(self._role_of(task), outcome.exit_of(code))
        if self.phase is Phase.TRAINING and response.action is outcome.Action.RESTART_TASK:
            if self._may_restart(task, response):
                return self._restart_exited(task, response)
            if task in self._leaders or len(self.retired) + 1 == len(self.workers):
                return self._fail_with(task, code, time)
            self.retired.append(task)
        elif code != 0 and self._is_failure(task):
            return self._fail_with(task, code, time)
        if self.phase is Phase.TRAINING and not self._leaders & set(self.running):
            self.phase = Phase.DRAINING
            self._training_ended_at = time
        if self.phase is Phase.DRAINING:
            self.deadline = self._training_ended_at + self.draining_seconds
        return self._finish_if_empty()

    def interrupted(self, signum: int, time: float) -> list[Action]:
        """Reacts to a signal from outside.

        Args:
            signum: The signal.
            time: Now, in seconds.

        Returns:
            What to do: pass it on at first, kill when the tasks were asked to stop already. If SIGTERM started the
            stop, here or at a task, another SIGTERM leaves the tasks their grace period to save.
        """
        if self.phase is Phase.DONE:
            return []
        self.was_interrupted = True
        cause = self._interrupted_by or (self.first_failure and exit_status(self.first_failure.code) - 128)
        if self.phase is Phase.STOPPING and signum == cause == signal.SIGTERM:
            return []
        if signum == signal.SIGHUP:  # The shell and the kernel may each send one.
            if self.phase in (Phase.STOPPING, Phase.KILLING):
                return []
            self._interrupted_by = signum
            return self._stop(signal.SIGTERM, time, at_least_seconds=HANGUP_SECONDS)
        if self.phase in (Phase.STOPPING, Phase.KILLING):
            return self._kill()
        self._interrupted_by = signum
        return self._stop(signum, time)

    def allow_save(self) -> None:
        """Extends the deadline of a job that Ctrl-C is stopping."""
        if self.phase is Phase.STOPPING and self._interrupted_by == signal.SIGINT:
            self.deadline = self._stopped_at + max(self._rules.grace_seconds, SAVING_SECONDS)

    def await_survivor(self, time: float) -> None:
        """Extends the deadline of a failed job by a second, because a task that is still running saves."""
        if self.phase is Phase.STOPPING and self._interrupted_by is None and self.deadline is not None:
            self.deadline = max(self.deadline, min(time + 1, self._stopped_at + SURVIVOR_SECONDS))

    def tick(self, time: float) -> list[Action]:
        """Reacts to the passing of time.

        Args:
            time: Now, in seconds.

        Returns:
            What to do; nothing before `deadline`.
        """
        if self.deadline is None or time < self.deadline:
            return []
        return self._stop(signal.SIGTERM, time) if self.phase is Phase.DRAINING else self._kill()

    def _role_of(self, task: Task) -> outcome.Role:
        return outcome.role_of(task.type, has_ps=self._has_ps)

    def _may_restart(self, task: Task, response: outcome.Response) -> bool:
        return not response.is_counted or self._num_failures[task] < self._rules.worker_restarts

    def _restart_exited(self, task: Task, response: outcome.Response) -> list[Action]:
        self.running.append(task)
        self._restarted.add(task)
        self._num_failures[task] += response.is_counted
        return [Restart(task, self._num_failures[task] if response.is_counted else None)]

    def _fail_with(self, task: Task, code: int, time: float) -> list[Action]:
        self.first_failure = Failure(task, code)
        self.failed_at = time
        return self._stop(signal.SIGTERM, time)

    def _is_failure(self, task: Task) -> bool:
        """While draining, only an evaluator still has work of its own; the others have lost their chief."""
        return self.phase is Phase.TRAINING or (self.phase is Phase.DRAINING and task.type == "evaluator")

    def _stop(self, signum: int, time: float, at_least_seconds: float = 0.0) -> list[Action]:
        self.phase, self._stopped_at = Phase.STOPPING, time
        self.deadline = time + max(self._rules.grace_seconds, at_least_seconds)
        return [*(SendSignal(task, signum) for task in self.running), *self._finish_if_empty()]

    def _kill(self) -> list[Action]:
        self.phase = Phase.KILLING
        self.deadline = None
        return [SendSignal(task, signal.SIGKILL) for task in self.running]

    def _finish_if_empty(self) -> list[Action]:
        if self.running:
            return []
        self.phase = Phase.DONE
        self.deadline = None
        if self.first_failure is not None:
            return [Finish(exit_status(self.first_failure.code), self.first_failure)]
        return [Finish(0 if self._interrupted_by is None else 128 + self._interrupted_by, None)]


def _leaders(tasks: Sequence[Task]) -> frozenset[Task]:
    """Whose end is the end of training: the chief of a job with ps, else all who train."""
    chief = frozenset(task for task in tasks if task.type == "chief")
    if chief and any(task.type == "ps" for task in tasks):
        return chief
    return chief | frozenset(task for task in tasks if task.type == "worker")
