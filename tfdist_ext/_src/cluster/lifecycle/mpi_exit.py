"""Decides how the ranks of an MPI job end. Pure.

MPI_Finalize waits for all ranks, and a rank that exits without it makes `mpirun` kill the others, whereas `srun` lets
them run on. A rank whose program has ended therefore starts roll calls, which the others answer while they are idle or
waiting. Each roll call takes the maximum of the ranks' answers, so all ranks reach the same decision:

- If all have finished, they finalize MPI.
- If one has failed, it waits only for ranks that are saving or exiting too. Then the others end with its exit code.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

from tfdist_ext._src.cluster.lifecycle import outcome

# How long a rank that has failed waits for the others to reach their own exit.
GRACE_SECONDS = 2.0


class Activity(enum.IntEnum):
    """What a rank is doing."""

    FINISHED = 0
    RUNNING = 1
    SAVING_OR_EXITING = 2


class Answer(NamedTuple):
    """The answer of one rank, or the element-wise maximum of all.

    Attributes:
        activity: An `Activity`.
        cause: An exit code and its rank, encoded so that a failure exceeds a preemption, and that a lost peer.
        ends_job: Whether a rank that has failed waits no longer.
    """

    activity: int
    cause: int = 0
    ends_job: int = False

    @property
    def code(self) -> int:
        """The exit code of the job."""
        return self.cause >> 32 & 255

    @property
    def rank(self) -> int:
        """The rank that has this code."""
        return self.cause & (2**32 - 1)

    @property
    def is_last(self) -> bool:
        """Whether no further roll call follows."""
        return self.activity == Activity.FINISHED or bool(self.ends_job)


def answer_at_exit(
    rank: int, code: int, previous: Answer | None, waited_seconds: float, max_seconds: float
) -> Answer:
    """Returns the answer of a rank that has finished.

    Args:
        rank: The rank.
        code: Its exit code.
        previous: The result of its previous roll call.
        waited_seconds: The time since its first roll call.
        max_seconds: How long it waits after a failure for ranks that are saving or exiting.

    Example:
        >>> answer = answer_at_exit(1, 3, Answer(Activity.RUNNING), 2.5, 600)
        >>> answer.rank, answer.code, answer.is_last
        (1, 3, True)
    """
    if not code:
        return Answer(Activity.FINISHED)
    priority = 0 if code in outcome.CONSEQUENCE_CODES else 1 if code == outcome.PREEMPTED else 2
    is_awaited = previous is None or previous.activity == Activity.SAVING_OR_EXITING
    ends_job = waited_seconds >= (max_seconds if is_awaited else GRACE_SECONDS)
    return Answer(Activity.FINISHED, (priority << 8 | code) << 32 | rank, ends_job)
