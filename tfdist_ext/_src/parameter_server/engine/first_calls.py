"""Keeps the first call of a function on ps:0 apart from the other calls there.

A task that calls a function with operations on other tasks appends those parts to a vector, once per function and
input devices. Every call reads that vector without a lock, so the task can crash if another call makes it grow; see
`EagerClusterFunctionLibraryRuntime::Run` in TensorFlow. On ps:0, the transfers of all workers and the updates overlap.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import threading
import time
import weakref
from collections.abc import Hashable, Iterator


@dataclasses.dataclass(eq=False)
class _Call:
    is_first: bool = True
    expires: float = math.inf


class FirstCalls:
    """Starts calls in order of arrival. A first call runs alone, and all others run concurrently.

    Args:
        longest_seconds: How long a running call can delay others. A call that involves a frozen worker never ends,
            so the others start anyway after this time.
    """

    def __init__(self, longest_seconds: float = 1.0):
        self._longest_seconds = longest_seconds
        self._changed = threading.Condition(threading.Lock())
        self._calls: list[_Call] = []
        self._known: weakref.WeakKeyDictionary[object, set[Hashable]] = weakref.WeakKeyDictionary()
        self._is_forgetting = False

    @contextlib.contextmanager
    def calling(self, owner: object, *variant: Hashable) -> Iterator[None]:
        """Waits until a call may start. It is a first call until one with the same arguments has succeeded.

        Args:
            owner: The function, or the program that has it. Only a weak reference is kept.
            *variant: What else selects the function and the devices of its inputs.
        """
        call = _Call()
        try:
            with self._changed:
                known = set() if self._is_forgetting else self._known.setdefault(owner, set())
                call.is_first = variant not in known
                self._calls.append(call)
                while (seconds := self._delay(call)) > 0:
                    self._changed.wait(min(seconds, self._longest_seconds))
                call.expires = time.monotonic() + self._longest_seconds
            yield
            known.add(variant)
        finally:
            with self._changed:
                self._calls = [other for other in self._calls if other is not call]
                self._changed.notify_all()

    @contextlib.contextmanager
    def forgetting(self) -> Iterator[None]:
        """Surrounds an update of the cluster, at some point of which the task drops its instantiated functions."""
        with self._changed:
            self._is_forgetting = True
            self._known.clear()
        try:
            yield
        finally:
            self._is_forgetting = False

    def _delay(self, call: _Call) -> float:
        """Returns how long the earlier calls can still delay this one."""
        earlier = self._calls[: self._calls.index(call)]
        ends = [other.expires for other in earlier if call.is_first or other.is_first]
        return max(ends) - time.monotonic() if ends else 0.0


# A process is the chief of at most one cluster.
ON_FIRST_PS = FirstCalls()
