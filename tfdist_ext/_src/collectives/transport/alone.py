"""What stands in for the links of a group that has one task?"""

from __future__ import annotations

import threading
from collections.abc import Callable

from tfdist_ext._src.collectives.transport.arrivals import Arrivals
from tfdist_ext._src.collectives.transport.handler import Handler


class Alone:
    """Stands in for the mesh of a group of one, which needs no sockets and no thread."""

    def __init__(self, handler: Handler):
        # Stands for the engine thread: what the handler does is done by one thread at a time, which may call again.
        self._lock = threading.RLock()
        self._handler = handler
        self.arrivals = Arrivals([])
        self.interrupted_ranks: tuple[int, ...] = ()

    def call(self, function: Callable[[], None]) -> None:
        """Calls a function; see `Mesh`."""
        with self._lock:
            function()

    def call_now(self, function: Callable[[], None], is_done: Callable[[], bool] | None = None) -> None:
        """See `call`."""
        self.call(function)

    def receive_until(self, is_done: Callable[[], bool], timeout_seconds: float) -> None:
        """Does nothing, since every operation finishes when it is submitted."""

    def close(self) -> None:
        """See `Mesh`."""
        self.call(lambda: self._handler.closed(None))
