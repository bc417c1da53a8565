"""Leaves a Python generator at the same position on all workers when a Keras loop ends.

tf.data reads ahead by a number of batches that depends on timing. A loop with a fixed number of steps discards them,
so the next loop over the generator would start elsewhere on each worker.
"""

from __future__ import annotations

import dataclasses
import itertools
import threading
from collections.abc import Iterator
from typing import Any

import numpy as np

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.process_group import ProcessGroup

# A generator may be waiting for data that never arrives.
_LOCK_SECONDS = 30.0


@dataclasses.dataclass
class _Pass:
    batches: Iterator[Any]
    num_read: int = 0
    is_over: bool = False


class GeneratorPosition:
    """Counts the batches that Keras' adapter reads from a generator.

    Args:
        adapter: The adapter.
        group: The workers.
    """

    def __init__(self, adapter: object, group: ProcessGroup):
        calls = compat.AdapterCalls(adapter)
        self._open_pass, self._group = calls.open_pass, group
        self._lock = threading.Lock()
        self._pass = _Pass(iter(()))
        calls.redirect(self._read, lambda: None, lambda: None)

    def _read(self) -> Iterator[Any]:
        own = self._pass = _Pass(self._open_pass())
        while True:
            with self._lock:
                found = [] if own.is_over else list(itertools.islice(own.batches, 1))
                own.num_read += len(found)
            if not found:
                return
            yield found.pop()

    def align(self) -> None:
        """Ends the current pass, and skips the batches that another worker has read. All workers call it."""
        own, self._pass = self._pass, _Pass(iter(()))
        own.is_over = True
        if is_idle := self._lock.acquire(timeout=_LOCK_SECONDS):
            self._lock.release()
        counts = self._group.all_gather(np.array([own.num_read], np.int64), name="input/generator")
        if is_idle:
            for _ in itertools.islice(own.batches, int(np.max(counts)) - own.num_read):
                pass
