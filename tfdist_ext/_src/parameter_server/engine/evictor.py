"""Applies an eviction rule to the pushes of parameter server training."""

from __future__ import annotations

import collections
import threading
import time
from collections.abc import Callable, Mapping

from absl import logging

from tfdist_ext._src.base import events
from tfdist_ext._src.cluster.run_records.recording.windows import Record
from tfdist_ext._src.collectives.elastic.eviction import find_straggler
from tfdist_ext._src.collectives.elastic.options import EvictStragglers
from tfdist_ext._src.parameter_server.engine.active_workers import ActiveWorkers

_CHECKS_PER_WINDOW = 10
# A worker produces 10 to 20 records per second, and more at the ends of short epochs.
_RECORDS_PER_SECOND = 50


class Evictor:
    """Keeps the recent timing records of each worker, and evicts a persistently slow one.

    Args:
        rule: The thresholds.
        workers: The selection to evict from.
        slowdown_without_spare: The slowdown that a worker must exceed to be evicted without a replacement.
        clock: Returns seconds.
    """

    def __init__(
        self,
        rule: EvictStragglers,
        workers: ActiveWorkers,
        slowdown_without_spare: float,
        clock: Callable[[], float] = time.monotonic,
    ):
        self._rule, self._workers, self._clock = rule, workers, clock
        self._slowdown_without_spare = slowdown_without_spare
        self._checked_at = clock()
        # The listener's own history is shared by all workers, so a large cluster would overrun it within a window.
        length = int(_RECORDS_PER_SECOND * (rule.window_seconds + 1))
        self._records: dict[str, collections.deque[Record]] = collections.defaultdict(
            lambda: collections.deque(maxlen=length)
        )
        self._lock = threading.Lock()

    def receive(self, record: Record) -> None:
        """Takes a record from the listener."""
        if record["kind"] == "pushes":
            with self._lock:
                self._records[record["task"]].append(record)

    def forget(self, index: int) -> None:
        """Drops the records of a worker that was lost, which say nothing about its next process."""
        with self._lock:
            self._records.pop(_name(index), None)

    def check(self, available: Mapping[int, int]) -> bool:
        """Evicts a straggler if a check is due; returns whether it did.

        Args:
            available: See `ActiveWorkers`.
        """
        if self._clock() - self._checked_at < self._rule.window_seconds / _CHECKS_PER_WINDOW:
            return False
        self._checked_at = self._clock()
        num_healthy = self._workers.num_healthy(available)
        if num_healthy <= self._workers.min_workers:
            return False
        active = {_name(index): index for index in self._workers.select(available)}
        with self._lock:
            records = [record for task in active for record in self._records.get(task, ())]
        has_spare = num_healthy > len(active)
        found = find_straggler(self._rule, records, has_spare=has_spare)
        if found is None or not (has_spare or found.factor > self._slowdown_without_spare):
            return False
        self._workers.evict(active[found.task], available)
        replacement = next(
            (name for name in map(_name, self._workers.select(available)) if name not in active), None
        )
        logging.warning(
            "Evicting %s, which takes %.1f times as long per batch as the other workers, mostly in %s; %s.",
            found.task, found.factor, found.phase,
            f"{replacement} replaces it" if replacement else "training continues without it",
        )  # fmt: skip
        events.emit(
            "worker_evicted",
            task=found.task,
            slowdown=found.factor,
            phase=found.phase,
            replacement=replacement,
        )
        return True


def _name(index: int) -> str:
    return f"worker:{index}"
