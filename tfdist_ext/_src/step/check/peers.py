"""Runs two parts of a batch in this process, taking turns at each collective."""

from __future__ import annotations

import concurrent.futures
import queue
import threading
from collections.abc import Callable, Sequence
from typing import TypeVar

import tensorflow as tf

from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.check.isolation import UncheckableStep

_T = TypeVar("_T")
_TIMEOUT_SECONDS = 600


class Alone:
    """The `round` of a trial on the whole batch."""

    def rows_of_all(self, rows: tf.Tensor) -> tf.Tensor:
        """Returns the rows."""
        return rows

    def note_shared(self, result: tf.Tensor) -> None:
        """Does nothing."""


class Peer:
    """One of two parts. It is the `round` of its `ReplicaState`."""

    def __init__(
        self, index: int, turn: threading.Lock, inboxes: Sequence[queue.SimpleQueue[tf.Tensor | None]]
    ):
        self.index, self._turn, self._own, self._other = index, turn, inboxes[index], inboxes[1 - index]

    def _exchange(self, value: tf.Tensor) -> list[tf.Tensor]:
        self._other.put(value)
        with replica_state.giving_way():
            self._turn.release()
            try:
                other = self._own.get(timeout=_TIMEOUT_SECONDS)
            finally:
                self._turn.acquire()
        if other is None:
            raise UncheckableStep("its parts call different collectives")
        return [other, value] if self.index else [value, other]

    def rows_of_all(self, rows: tf.Tensor) -> tf.Tensor:
        """Returns the rows of both parts."""
        return tf.concat(self._exchange(rows), 0)

    def total_of_all(self, number: tf.Tensor) -> tf.Tensor:
        """Returns the sum over both parts."""
        return tf.add_n(self._exchange(tf.stop_gradient(number)))

    def note_shared(self, result: tf.Tensor) -> None:
        """Does nothing: these parts can exchange any number of times."""

    def run(self, function: Callable[[Peer], _T]) -> _T:
        """Returns `function(self)`, which runs only while the other part waits."""
        with self._turn:
            try:
                return function(self)
            finally:
                self._other.put(None)


def run_both(function: Callable[[Peer], _T]) -> list[_T]:
    """Calls a function for each of two parts, on threads of their own."""
    turn = threading.Lock()
    inboxes: list[queue.SimpleQueue[tf.Tensor | None]] = [queue.SimpleQueue(), queue.SimpleQueue()]
    with concurrent.futures.ThreadPoolExecutor(2, thread_name_prefix="tfdist_ext-trial") as executor:
        futures = [executor.submit(Peer(index, turn, inboxes).run, function) for index in range(2)]
    return [future.result() for future in futures]
