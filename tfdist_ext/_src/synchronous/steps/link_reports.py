"""Emits the events `link_timed` and `traffic_timed`, which describe the messages that a worker has received."""

from __future__ import annotations

import dataclasses
import heapq
import weakref
from typing import Any

from tfdist_ext._src.base import events
from tfdist_ext._src.collectives.process_group import ProcessGroup

_MOST_SPANS = 128


class LinkReports:
    """Reports consecutive periods of training."""

    def __init__(self) -> None:
        self._reported: weakref.WeakSet[ProcessGroup] = weakref.WeakSet()
        self._num_steps, self._seconds = 0, 0.0

    def add_steps(self, num_steps: int, seconds: float) -> None:
        """Counts steps of the current period, with their total duration."""
        self._num_steps += num_steps
        self._seconds += seconds

    def emit(self, group: ProcessGroup, carries_steps: bool) -> None:
        """Ends the period, unless it has no steps.

        Args:
            group: The workers that train now.
            carries_steps: Whether steps communicate through the group, and not through MPI or TensorFlow.
        """
        if not self._num_steps:
            return
        names = group.task_names
        for rank, times in group.arrivals.take_times().items():
            events.emit("link_timed", task=names[group.rank], source=names[rank], **dataclasses.asdict(times))
        sources = _take_sources(group)
        # The first period of a group includes the transfer of the initial state.
        is_counted = carries_steps and group in self._reported
        self._reported.add(group)
        events.emit(
            "traffic_timed",
            task=names[group.rank],
            hosts=[[names[rank] for rank in ranks] for ranks in group.hosts.members],
            num_steps=self._num_steps,
            seconds=self._seconds,
            sources=sources if is_counted else None,
        )
        self._num_steps, self._seconds = 0, 0.0


def _take_sources(group: ProcessGroup) -> dict[str, dict[str, Any]]:
    """Returns the bytes of each sender on another host, and a sample of its spans."""
    host_of = group.hosts.of_rank
    sources: dict[str, dict[str, Any]] = {}
    spans = []
    for rank, traffic in group.arrivals.traffic.items():
        num_bytes, own = traffic.take()
        if num_bytes and host_of[rank] != host_of[group.rank]:
            source = sources[group.task_names[rank]] = {"num_bytes": num_bytes, "spans": []}
            spans += [(span, source) for span in own]
    # All receivers keep the start of each second, so that their samples cover the same periods.
    for (began, ended, num_bytes), source in heapq.nsmallest(
        _MOST_SPANS, spans, key=lambda one: one[0][0] % 1
    ):
        source["spans"].append((round(began, 6), round(ended, 6), num_bytes))
    return sources
