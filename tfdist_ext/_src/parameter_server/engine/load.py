"""Measures how busy the chief and the servers are, so that a report can name the bottleneck."""

from __future__ import annotations

import time

from tfdist_ext._src.base import events
from tfdist_ext._src.cluster.servers.in_process import runs_in_this_process
from tfdist_ext._src.cluster.specification import ClusterSpecification

_EVERY_SECONDS = 2.0


class Load:
    """Emits `updates_timed` every few seconds of an epoch, from its first update on.

    Args:
        specification: The cluster. If it runs inside this process, the chief's CPU time is unknown.
    """

    def __init__(self, specification: ClusterSpecification):
        self._knows_cpu = not runs_in_this_process(specification)
        self._since: tuple[float, float] | None = None
        self._updates, self._server_seconds, self._paused_seconds = 0, 0.0, 0.0

    def add(self, updates: int, server_seconds: float = 0.0, paused_seconds: float = 0.0) -> None:
        """Adds updates.

        Args:
            updates: Their number.
            server_seconds: How long the busiest server scheduled and applied them without the chief.
            paused_seconds: How long the servers waited for the chief before that.
        """
        if self._since is None:
            self._since = (time.monotonic(), time.process_time()) if updates else None
            return
        self._updates += updates
        self._server_seconds += server_seconds
        self._paused_seconds += paused_seconds
        if time.monotonic() - self._since[0] >= _EVERY_SECONDS:
            self.end_epoch()
            self._since = time.monotonic(), time.process_time()

    def end_epoch(self) -> None:
        """Emits the rest."""
        if self._since is not None and self._updates:
            events.emit(
                "updates_timed",
                updates=self._updates,
                seconds=time.monotonic() - self._since[0],
                chief_cpu_seconds=time.process_time() - self._since[1] if self._knows_cpu else None,
                server_seconds=self._server_seconds,
                paused_seconds=self._paused_seconds,
            )
        self._since, self._updates, self._server_seconds, self._paused_seconds = None, 0, 0.0, 0.0
