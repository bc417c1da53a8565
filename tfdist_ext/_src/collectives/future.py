"""How does a caller wait for an operation?"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from tfdist_ext._src.base import errors
from tfdist_ext._src.collectives.transport.links import Tracker


class StreamAbandoned(errors.CollectiveError):
    """An operation cannot finish because this task, or one that it needs, has abandoned the stream.

    Attributes:
        reason: What that task said of why, or "".
    """

    reason: str = ""


class Future:
    """The result of one operation, some time.

    Args:
        describe_timeout: Builds the error of a `result` that waited too long, from the seconds waited.

    Attributes:
        finished_at: When it was finished, in Unix seconds; 0 before.
        waiting_thread: The identifier of a thread that sleeps in `result`, or None.
        receive_until: Lets `result` receive in its own thread before it sleeps; see `Mesh.receive_until`.
    """

    def __init__(self, describe_timeout: Callable[[float], Exception]):
        self._describe_timeout: Callable[[float], Exception] | None = describe_timeout
        # A bare lock, held until the end: half the cost of an Event, and this is waited on in every training
        # step.
        self._unfinished = threading.Lock()
        self._unfinished.acquire()
        self._value: Any = None
        self._error: Exception | None = None
        self._trackers: Sequence[Tracker] = ()
        self._finished = False
        self.finished_at = 0.0
        self.waiting_thread: int | None = None
        self.receive_until: Callable[[Callable[[], bool], float], None] | None = None

    def done(self) -> bool:
        """True if `result` will not wait for another task any more."""
        return self._finished

    def result(self, timeout_seconds: float | None = None) -> Any:
        """Waits for the result.

        Args:
            timeout_seconds: How long to wait; by default until the deadline of the operation. An operation
                whose caller stops waiting goes on, and `result` may be called again.

        Raises:
            PeerLostError: If a task that the operation needs died or left.
            SignatureMismatchError: If another task entered a different operation in its place.
            CollectiveTimeoutError: If a task did not join in time.
            StreamAbandoned: If the stream was abandoned.
        """
        begin, describe_timeout = time.monotonic(), self._describe_timeout
        if describe_timeout is not None:
            seconds = math.inf if timeout_seconds is None else timeout_seconds
            if self.receive_until is not None and seconds > 0:
                self.receive_until(self.done, seconds)
            if not self._finished:
                remaining = -1 if timeout_seconds is None else max(0.0, begin + seconds - time.monotonic())
                self.waiting_thread = threading.get_ident()
                try:
                    if not self._unfinished.acquire(timeout=remaining):
                        raise describe_timeout(time.monotonic() - begin)
                finally:
                    self.waiting_thread = None
                self._unfinished.release()
        if self._error is not None:
            raise self._error
        # The last pieces this task sends lie in the result, which the caller may overwrite from here on.
        for tracker in self._trackers:
            tracker.wait()
        self._trackers = ()
        return self._value

    def set_result(self, value: Any, trackers: Sequence[Tracker] = ()) -> None:
        """Finishes with a value, to be handed out once the messages of `trackers` have left."""
        self._value, self._trackers = value, trackers
        self._finish()

    def set_error(self, error: Exception) -> None:
        """Finishes with an error."""
        self._error = error
        self._finish()

    def _finish(self) -> None:
        self.finished_at = time.time()
        self._finished = True
        # It refers to the operation, and the cycle would keep the buffers until the next garbage collection.
        self._describe_timeout = None
        self._unfinished.release()
