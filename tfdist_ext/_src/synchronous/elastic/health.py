"""Sends step times to the leader, which evicts a persistently slow worker."""

from __future__ import annotations

import time

from absl import logging

from tfdist_ext._src.base import events
from tfdist_ext._src.cluster.run_records.recording.listener import LISTENER
from tfdist_ext._src.cluster.run_records.recording.windows import Record
from tfdist_ext._src.collectives.elastic import eviction
from tfdist_ext._src.collectives.elastic.generation import Generation
from tfdist_ext._src.collectives.elastic.options import EvictStragglers
from tfdist_ext._src.collectives.elastic.session import Session

_CHECKS_PER_WINDOW = 6
# A window counts only the time of training steps, and validation may take longer.
_WINDOWS_KEPT = 10


class Health:
    """Applies an eviction rule to the workers of a session."""

    def __init__(self, session: Session, rule: EvictStragglers):
        self._session, self._rule = session, rule
        self._generation: Generation | None = None
        self._began = self._checked_at = self._sent_until = 0.0

    def check(self) -> None:
        """Runs between two steps, and does its work a few times per window."""
        session, now = self._session, time.time()
        if session.generation is not self._generation:
            self._generation, self._began, self._checked_at = session.generation, now, now
            session.waiting.rendezvous.records.clear()
        if (
            self._generation is None
            or now - self._checked_at < self._rule.window_seconds / _CHECKS_PER_WINDOW
        ):
            return
        self._checked_at = now
        if session.is_leader:
            self._evict_straggler(
                self._own_records(max(self._began, now - _WINDOWS_KEPT * self._rule.window_seconds))
            )
        elif records := self._own_records(max(self._began, self._sent_until)):
            self._sent_until = max(map(_time_of, records))
            session.waiting.rendezvous.send_records(self._generation.processes[0].worker, records)

    def _own_records(self, since: float) -> list[Record]:
        return [
            one
            for one in LISTENER.so_far()
            if one["kind"] in ("steps", "link_timed") and _time_of(one) > since
        ]

    def _evict_straggler(self, own: list[Record]) -> None:
        waiting, num_workers = self._session.waiting, len(self._session.active_workers)
        with waiting.rendezvous.changed:
            received = waiting.rendezvous.records
            while (
                received
                and _time_of(received[-1]) - _time_of(received[0]) > _WINDOWS_KEPT * self._rule.window_seconds
            ):
                received.popleft()
            records = [*own, *received]
        spares = [waiting.names[process.worker] for process in waiting.admissible(needs_vacancy=False)]
        if not spares and num_workers <= waiting.limits.min_workers:
            return
        found = eviction.find_straggler(self._rule, records, has_spare=bool(spares))
        if found is None or waiting.names.index(found.task) not in self._session.active_workers:
            return
        logging.warning(
            "Evicting %s, which has taken %.1f times as long as the others for %g s, mostly in %s. Results are not "
            "affected. Check its host, and restart it to let it join again.",
            *(found.task, found.factor, self._rule.window_seconds, found.phase),
        )
        replacement = spares[0] if spares else None
        events.emit(
            "worker_evicted",
            task=found.task,
            slowdown=found.factor,
            phase=found.phase,
            replacement=replacement,
        )
        self._session.evict(waiting.names.index(found.task))


def _time_of(record: Record) -> float:
    return float(record["began" if record["kind"] == "steps" else "at"])
