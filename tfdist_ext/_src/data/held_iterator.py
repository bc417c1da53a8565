"""How is an iterator closed without waiting for the thread that tunes it?

TensorFlow tunes a pipeline in a thread that sleeps ever longer, up to a minute. Closing an iterator wakes it a moment
before it can see why, and it may sleep on; who closes the iterator waits for it. Where processors are busy that happens
often, and all workers of a job wait for the one that it happens to.
"""

from __future__ import annotations

import threading
import weakref

from tfdist_ext._src.base import operating_system, process_exit
from tfdist_ext._src.base.daemon_threads import DaemonThread

# What a pipeline itself needs in order to end, its last element included: the next pass may share its Python objects.
_SECONDS = 0.5
# Without such objects, the wait only lets the pipeline free its buffers.
_BRIEF_SECONDS = 0.02


class HeldIterator:
    """An iterator that only this object holds.

    Attributes:
        iterator: The iterator; None once it is being closed.
        is_closed: Whether nothing of it runs any more.
        shares_state: Whether its last elements can affect another pass.
    """

    def __init__(self, iterator):
        self.iterator = iterator
        self.is_closed = False
        self.shares_state = True

    def close_with(self, owner) -> None:
        """Closes it once `owner` is garbage, who must not hold the iterator itself."""
        # Exit handlers may still read or save the iterator.
        weakref.finalize(owner, self.close).atexit = False
        _owned.add(self)
        process_exit.register(process_exit.Stage.CLOSE, _close_remaining)

    def close(self) -> None:
        """Closes it in a thread of its own, and waits for a moment only."""
        thread = DaemonThread(target=self._close, name="tfdist_ext closes an iterator")
        try:
            thread.start()
        except RuntimeError:  # There are no new threads where the process ends, or has too many.
            self._close()
        else:
            thread.abandon()
            thread.join(_SECONDS if self.shares_state else _BRIEF_SECONDS)

    def _close(self) -> None:
        self.iterator = None  # It is destroyed here, before the next line.
        self.is_closed = True


def _close_remaining() -> None:
    """Closes open iterators, for each of which the interpreter's shutdown could wait a minute.

    Those that share state are left to the shutdown, so that an incomplete file cache removes its lock file.
    """
    if threading.current_thread() is threading.main_thread():  # Otherwise, the program may still be reading.
        for held in list(_owned):
            if held.iterator is not None and not held.shares_state:
                held.close()


_owned: weakref.WeakSet[HeldIterator] = weakref.WeakSet()
operating_system.after_fork(_owned.clear)
