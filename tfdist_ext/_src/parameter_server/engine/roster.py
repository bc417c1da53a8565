"""Which workers has somebody been told of, and what has changed since?"""

from __future__ import annotations

from collections.abc import Mapping


class Roster:
    """The workers that somebody knows to be there, each with how often it had come back then."""

    def __init__(self):
        self._known: dict[int, int] = {}

    def changes(self, incarnations: Mapping[int, int]) -> tuple[list[int], list[int]]:
        """Returns who was lost and who joined, both where a worker died and came back, and notes it.

        Args:
            incarnations: Of those that are present; see `Workers.incarnations`.
        """
        lost = [index for index, known in self._known.items() if incarnations.get(index) != known]
        for index in lost:
            del self._known[index]
        joined = [index for index in incarnations if index not in self._known]
        self._known.update((index, incarnations[index]) for index in joined)
        return lost, joined

    def lost(self, index: int) -> None:
        """A worker is not there any more."""
        self._known.pop(index, None)

    def joined(self, index: int, incarnation: int) -> bool:
        """Notes a worker that is there; returns False where that was known."""
        if self._known.get(index) == incarnation:
            return False
        self._known[index] = incarnation
        return True
