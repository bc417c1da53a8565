"""The rule for a job's outcome. Pure.

The local launcher and Ray apply it in `launch.supervision`. The Slurm script and the failure policies of Kubernetes are
generated from it.

- A job succeeds when all its deciding tasks have exited with 0.
- An invalid command ends the job.
- After any other exit, a replaceable task restarts alone, and every other task restarts the job.
- Only failures count against a restart budget. Preemptions do not, and neither does the exit of a task that lost a
  peer: the exit of that peer counts instead. If there is none, as after a freeze, the job's restart counts.
- A job continues without a replaceable task that has used up its budget, as long as enough workers remain.
"""

from __future__ import annotations

import dataclasses
import enum

# A shell's codes for wrong arguments, a file that cannot be executed, and a missing one.
INVALID_COMMAND_CODES = (2, 126, 127)
CHIEF_FAILED = 81
CHIEF_LOST = 82
PEER_NEVER_STARTED = 83
PEER_LOST = 84
INTERRUPTED = 130
PREEMPTED = 143
# Ends a job that is preempted or loses a peer in every attempt.
MAX_FREE_RESTARTS = 20
# How long the exit of a task that reports another's failure waits for the exit of that task.
CAUSE_WAIT_SECONDS = 5.0
# How long a worker that has finished waits for a leader that is alive.
LONGEST_EXPORT_SECONDS = 24 * 3600.0


class Exit(enum.Enum):
    """The kinds of exit. Each value lists the codes; all other codes are failures."""

    SUCCESS = (0,)
    INVALID_COMMAND = INVALID_COMMAND_CODES
    PREEMPTION = (PREEMPTED,)
    LOST_PEER = (CHIEF_LOST, PEER_LOST)
    FAILURE = None  # Python 3.11.2 replaces an empty tuple with an object.

    @property
    def codes(self) -> tuple[int, ...]:
        """The exit codes of this kind."""
        return self.value or ()


# Exits that only report what happened to another task.
CONSEQUENCE_CODES = (CHIEF_FAILED, *Exit.LOST_PEER.codes)


class Role(enum.Enum):
    """What the exit of a task means for its job."""

    DECIDING = "deciding"
    SERVING = "serving"
    REPLACEABLE = "replaceable"


class Action(enum.Enum):
    """What follows the exit of a task."""

    NONE = "none"
    END_JOB = "end job"
    RESTART_TASK = "restart task"
    RESTART_JOB = "restart job"


@dataclasses.dataclass(frozen=True)
class Response:
    """The action after an exit, and whether it counts against the restart budget."""

    action: Action
    is_counted: bool = False


def exit_status(code: int) -> int:
    """Returns a shell's exit code for a `subprocess` return code, which is negative for a signal.

    Example:
        >>> exit_status(3), exit_status(-9)
        (3, 137)
    """
    return 128 - code if code < 0 else code


def exit_of(code: int) -> Exit:
    """Returns the kind of an exit code or of a `subprocess` return code."""
    return next((kind for kind in Exit if exit_status(code) in kind.codes), Exit.FAILURE)


def role_of(task_type: str, *, has_ps: bool, is_elastic: bool = False) -> Role:
    """Returns the role of a task.

    Args:
        task_type: `"chief"`, `"worker"`, `"ps"` or `"evaluator"`.
        has_ps: Whether the job has parameter servers.
        is_elastic: Whether synchronous workers regroup in place. The exit of their last leader decides.
    """
    if task_type == "ps":
        return Role.SERVING
    if has_ps:
        return Role.REPLACEABLE if task_type == "worker" else Role.DECIDING
    return Role.REPLACEABLE if is_elastic and task_type != "evaluator" else Role.DECIDING


def response(role: Role, kind: Exit) -> Response:
    """Returns what follows the exit of a task while the job's outcome is open.

    Example:
        >>> response(Role.REPLACEABLE, exit_of(143))
        Response(action=<Action.RESTART_TASK: 'restart task'>, is_counted=False)
    """
    if kind is Exit.SUCCESS:
        return Response(Action.NONE)
    if kind is Exit.INVALID_COMMAND:
        return Response(Action.END_JOB)
    action = Action.RESTART_TASK if role is Role.REPLACEABLE else Action.RESTART_JOB
    return Response(action, is_counted=kind is Exit.FAILURE)


def codes_for(role: Role, wanted: Response) -> list[int]:
    """Returns the listed exit codes with a response, for a scheduler's rules. Failures are the scheduler's default.

    Example:
        >>> codes_for(Role.DECIDING, Response(Action.RESTART_JOB, is_counted=False))
        [82, 84, 143]
    """
    return sorted(code for kind in Exit if response(role, kind) == wanted for code in kind.codes)
