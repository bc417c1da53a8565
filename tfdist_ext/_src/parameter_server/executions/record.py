"""Publishes the record of a run as the events that the chief emits when it applies updates itself."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from tfdist_ext._src.base import events
from tfdist_ext._src.parameter_server.engine.push import TransferredBytes
from tfdist_ext._src.parameter_server.engine.push_times import PushTimes
from tfdist_ext._src.parameter_server.program.logs import read_times
from tfdist_ext._src.parameter_server.update_policies.records import AdmittedPush, Batch


class Publisher:
    """Emits the events of one epoch, and counts its bytes.

    Args:
        transferred: The counters of bytes.
    """

    def __init__(self, transferred: TransferredBytes):
        self._transferred = transferred
        self._free_since: dict[int, float] = {}

    def publish(self, record: Iterable[list[Any]], clock_offset: float) -> int:
        """Emits the events of `Scheduler.end_run`, and returns the number of updates.

        Args:
            record: The record of the run.
            clock_offset: Seconds to add to the server's times to get those of the chief.
        """
        num_updates = 0
        for kind, *fields in record:
            if kind == "arrived":
                self._arrived(clock_offset, *fields)
            elif kind == "applied":
                num_updates += 1
                version, rows, began, ended = fields
                pushes = tuple(AdmittedPush(row[0], row[1], (Batch(*row[2:4]),), *row[4:]) for row in rows)
                began, ended = began + clock_offset, ended + clock_offset
                events.emit("step_applied", version=version, pushes=pushes, began=began, ended=ended)
            elif kind == "dropped":
                dropped = {**fields[0], "batches": tuple(Batch(*batch) for batch in fields[0]["batches"])}
                events.emit("push_dropped", **dropped)
        return num_updates

    def _arrived(
        self,
        offset: float,
        push_id: int,
        worker: int,
        outcome: str,
        rows: int,
        began: float,
        ended: float,
        measurements: list[int],
    ) -> None:
        pulled, pushed, *shape = measurements
        self._transferred.pulled[worker] += pulled
        self._transferred.pushed[worker] += pushed
        times = PushTimes(push_id, self._free_since.get(worker), began + offset)
        times.add(times.began, ended + offset, read_times(shape))
        self._free_since[worker] = times.ended
        times.emit(f"worker:{worker}", outcome, rows)
