"""Orders the exits of tasks by cause instead of by time. Pure.

A failing task closes its connections before its process ends, so a peer that notices can exit first. The exit of such a
peer waits briefly, so that the job gets the name and the exit code of the task that failed.
"""

from __future__ import annotations

import enum

from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.specification import Task

WAIT_SECONDS = outcome.CAUSE_WAIT_SECONDS


class Blame(enum.IntEnum):
    """How well an exit explains a failure, best first."""

    CAUSE = 0
    # The leader may be about to fail in the same way, and its exit is the one that the user expects.
    FOLLOWER = 1
    VICTIM = 2


class ExitOrder:
    """Holds exits until a better explanation arrives, or cannot arrive any more."""

    def __init__(self) -> None:
        self._exits: list[tuple[Blame, float, Task, int]] = []

    def add(self, task: Task, code: int, blame: Blame, time: float) -> None:
        """Notes an exit."""
        self._exits.append((blame, time, task, code))

    def take(self, time: float, num_running: int, is_training: bool) -> tuple[Task, int] | None:
        """Returns the next task and return code to act on, or None.

        Args:
            time: Now, in seconds.
            num_running: The number of tasks whose exit has not been taken.
            is_training: Whether the outcome of the job is still open.
        """
        if not self._exits:
            return None
        best = min(self._exits, key=lambda entry: entry[:2])
        is_overdue = time - self._exits[0][1] >= WAIT_SECONDS
        if best[0] is Blame.CAUSE or is_overdue or not is_training or len(self._exits) == num_running:
            self._exits.remove(best)
            return best[2:]
        return None
