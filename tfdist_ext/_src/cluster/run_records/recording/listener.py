"""Who listens to the events of a run, always?

One listener a process. It keeps the last minutes in memory, for whoever asks where the time goes, and hands its records
on to those who write them down.
"""

from __future__ import annotations

import collections
import json
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from tfdist_ext._src.base import events, process_exit
from tfdist_ext._src.cluster.run_records.analysis.slowdown import Slowdown, SlowdownWatch
from tfdist_ext._src.cluster.run_records.recording.windows import Record, Windows

_MOST_KEPT = 5_000
# The schedule of a pipeline is recorded for the first steps, and then for one in so many.
_FIRST_SCHEDULES, _STEPS_PER_SCHEDULE = 10, 100
SUMMED = ("steps_timed", "push_computed", "push_sent", "push_completed", "step_applied", "push_dropped")
# Other events that a report tells of.
TOLD = (
    "checkpoint_begun checkpoint_committed checkpoint_failed checkpoint_not_stored checkpoint_passed_over "
    "checkpoint_restored epoch_covers_more epoch_ended link_timed rows_overlap strategy_made worker_lost "
    "step_planned worker_overdue worker_returned pipeline_timed membership_changed worker_evicted "
    "updates_planned updates_timed table_counted fit_described fit_ended traffic_timed shares_changed "
    "shares_kept_even"
).split()


class Listener:
    """Makes records of events.

    Attributes:
        recent: The last records as JSON, which takes a fraction of the memory and no work of the garbage collector.
        about: The fields of `strategy_made` of the last strategy, or None.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._windows = Windows()
        self._watch = SlowdownWatch()
        self._receivers: list[Callable[[Record], None]] = []
        self.recent: collections.deque[str] = collections.deque(maxlen=_MOST_KEPT)
        self.about: dict[str, Any] | None = None

    def __call__(self, name: str, fields: Mapping[str, Any]) -> None:
        """See `events.subscribe`."""
        if name in SUMMED:
            with self._lock:
                records = self._windows.heard(name, fields)
                self._hand_on(records)
        elif name in TOLD:
            if (
                name == "pipeline_timed"
                and fields["step"] > _FIRST_SCHEDULES
                and fields["step"] % _STEPS_PER_SCHEDULE
            ):
                return
            if name == "strategy_made":
                self.about = dict(fields)
            record = {"kind": name, "at": time.time(), "by": (self.about or {}).get("task"), **fields}
            with self._lock:
                self._hand_on([record])
            if name == "strategy_made":
                _begin(str(record["task"]))

    def add_receiver(self, receive: Callable[[Record], None]) -> None:
        """Hands records on from now on. `receive` must return at once."""
        with self._lock:
            self._hand_on(self._windows.rest())  # What was before is not for the new one.
            self._receivers.append(receive)

    def remove_receiver(self, receive: Callable[[Record], None]) -> None:
        """Hands on what there is, and nothing any more."""
        with self._lock:
            self._hand_on(self._windows.rest())
            self._receivers.remove(receive)

    def so_far(self) -> list[Record]:
        """Returns the last records, that of this moment included."""
        with self._lock:
            self._hand_on(self._windows.rest())
            return list(map(json.loads, self.recent))

    def _hand_on(self, records: list[Record]) -> None:
        self.recent.extend(json.dumps(record, default=str) for record in records)
        for record in records:
            for receive in self._receivers:
                receive(record)
            if (slowdown := self._watch.add(record)) is not None:
                self._report(slowdown)

    def _report(self, slowdown: Slowdown) -> None:
        from absl import logging  # Importing the package must not need it.

        logging.warning("%s", slowdown.text)
        self._hand_on(
            [{"kind": "slowdown_found", "at": time.time(), "text": slowdown.text, "share": slowdown.share}]
        )


LISTENER = Listener()
_recorded: list[Any] = []


def listen() -> None:
    """Begins to listen; called when the package is imported."""
    events.subscribe(LISTENER)


def _begin(task: str) -> None:
    """Does what the environment asks for: at the first strategy, since a process without one has nothing to tell."""
    # Imported here: whoever imports the package waits for none of it.
    from tfdist_ext._src.cluster import environment
    from tfdist_ext._src.cluster.run_records.recording.run_record import RunRecord

    directory = environment.report_directory()
    if directory and not _recorded:
        _recorded.append(RunRecord(LISTENER, directory, task))
        process_exit.register(process_exit.Stage.STOP_WORK, _recorded[0].close)
