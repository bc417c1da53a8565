"""How are records written without anybody waiting for it?

A thread of its own writes them. What it cannot take in time, because the file system is slow or full, is dropped and
counted: training never waits for a disk.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from absl import logging

from tfdist_ext._src.cluster.run_records.recording.windows import Record

_PAUSE_SECONDS = 0.5
_MOST_AT_ONCE = 1000


class Sink(Protocol):
    """Where records end up. Called by one thread."""

    def write(self, records: Sequence[Record]) -> None:
        """Writes some records; an error drops them."""
        ...

    def close(self) -> None:
        """Writes what is still held back, and lets go."""
        ...


class BackgroundWriter:
    """Hands records to sinks on a thread of its own.

    Args:
        make_sinks: Makes them, on that thread: opening a file may take as long as writing one.
        most_waiting: Records that may wait.

    Attributes:
        num_dropped: Records that no sink will see.
    """

    def __init__(self, make_sinks: Callable[[], Sequence[Sink]], most_waiting: int = 10_000):
        self._make_sinks = make_sinks
        self._waiting: queue.Queue[Any] = queue.Queue(most_waiting)
        self._ends = threading.Event()
        self.num_dropped = 0
        self._thread = threading.Thread(target=self._run, name="tfdist_ext-records", daemon=True)
        self._thread.start()

    def put(self, record: Record) -> None:
        """Takes a record, or drops it; never blocks."""
        try:
            self._waiting.put_nowait(record)
        except queue.Full:
            self.num_dropped += 1

    def close(self, timeout_seconds: float = 5.0) -> None:
        """Has the rest written, for a bounded time."""
        self._ends.set()
        self._thread.join(timeout_seconds)
        if self._thread.is_alive():
            self.num_dropped += self._waiting.qsize()
            logging.warning(
                "The records of this run could not be written within %.0f s; %d are lost. Only the run report is "
                "affected. Record to a faster file system.",
                timeout_seconds, self.num_dropped,
            )  # fmt: skip

    def _run(self) -> None:
        sinks = self._try(self._make_sinks) or []
        told = 0
        while True:
            is_last = self._ends.wait(_PAUSE_SECONDS)
            while records := self._taken():
                if self.num_dropped > told:
                    told = self.num_dropped
                    records.append({"kind": "not_written", "count": told})
                for sink in sinks:
                    self._try(sink.write, records)
            if is_last:
                break
        for sink in sinks:
            self._try(sink.close)

    def _taken(self) -> list[Record]:
        records: list[Record] = []
        while len(records) < _MOST_AT_ONCE:
            try:
                records.append(self._waiting.get_nowait())
            except queue.Empty:
                break
        return records

    def _try(self, function: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return function(*arguments)
        except (
            Exception
        ) as error:  # Whatever goes wrong here is no reason to lose the rest, or to stop training.
            self.num_dropped += len(arguments[0]) if arguments else 0
            logging.log_every_n_seconds(
                logging.WARNING, "Cannot write run records: %s. Only the run report is affected.", 60, error
            )
            return None
