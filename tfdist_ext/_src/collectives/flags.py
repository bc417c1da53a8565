"""A flag that travels with the all-reduces of the training step, so that signalling needs no message of its own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from tfdist_ext._src.collectives.future import Future

STREAM = "step"


class Carrier(Protocol):
    """An all-reduce that replaces `flag` with the OR of all tasks' flags, and then calls `on_result` with itself."""

    flag: bool
    on_result: Callable[[Any], None] | None

    @property
    def future(self) -> Future:
        """Its result."""


class StepFlag:
    """Tells all tasks, at the same point of their programs, that one of them needs attention.

    Each all-reduce of the whole group on the stream "step" ends with the OR of all tasks' flags at its start.
    """

    def __init__(self) -> None:
        self._raised_by: set[object] = set()
        self._unfinished: set[Future] = set()
        self._num_carried = self._num_raised = 0

    def set(self, owner: object, is_raised: bool) -> None:
        """Raises or lowers the flag of one user for the following all-reduces."""
        (self._raised_by.add if is_raised else self._raised_by.discard)(owner)

    def counts(self) -> tuple[int, int]:
        """Returns the number of all-reduces so far, and of those with a raised flag. Waits for unfinished ones."""
        for future in self._unfinished.copy():
            future.result()
        return self._num_carried, self._num_raised

    def carry(self, operation: Carrier) -> None:
        """Attaches the flag to an operation before it is submitted."""
        operation.flag, operation.on_result = bool(self._raised_by), self._note
        self._unfinished.add(operation.future)

    def _note(self, operation: Carrier) -> None:
        self._num_carried += 1
        self._num_raised += operation.flag
        self._unfinished.remove(operation.future)
