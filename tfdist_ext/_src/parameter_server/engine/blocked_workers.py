"""Tracks the workers that the chief can reach, but that cannot reach a parameter server. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from tfdist_ext._src.base import errors
from tfdist_ext._src.cluster import environment

_REMEDY = "Check the route and the firewall between their hosts."


class BlockedWorkers:
    """Turns the workers' reports into warnings, and into an error if none of them can train.

    Args:
        workers: The name and address of each worker, by index.
    """

    def __init__(self, workers: list[str]):
        self._workers = workers
        # By worker, the server that it cannot reach, and the time of its first report.
        self._blocked: dict[int, tuple[str, float]] = {}

    def update(self, unreachable: Mapping[int, str], now: float) -> list[str]:
        """Takes the server that each blocked worker cannot reach, and returns a warning for each new one."""
        before = self._blocked
        self._blocked = {
            index: (server, before[index][1] if index in before else now)
            for index, server in unreachable.items()
        }
        return [
            f"{self._workers[index]} cannot reach {server}, although the chief reaches both. {_REMEDY}"
            for index, server in unreachable.items()
            if index not in before
        ]

    def cause(self, index: int) -> str | None:
        """Returns "cannot reach ..." for a blocked worker, and None for any other."""
        found = self._blocked.get(index)
        return None if found is None else f"cannot reach {found[0]}"

    def error(self, timeout_seconds: float, now: float) -> errors.WorkersLostError | None:
        """Returns the error to raise once all workers have been blocked for the timeout."""
        if len(self._blocked) < len(self._workers):
            return None
        seconds = now - max(since for _, since in self._blocked.values())
        if seconds < timeout_seconds:
            return None
        return errors.WorkersLostError(
            f"No worker has been able to train for {seconds:.0f} s: {self._workers[0]} {self.cause(0)}. {_REMEDY} "
            f"To wait longer, set {environment.UNRESPONSIVE_TIMEOUT}.",
            tasks=tuple(self._workers),
        )
