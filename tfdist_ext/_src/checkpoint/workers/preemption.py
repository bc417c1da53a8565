"""How does a process learn that it must go, without dying on the spot?"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from typing import Any

from absl import logging

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.base.contracts import StopSignal

# 128 + SIGTERM, what a shell shows for a process that SIGTERM ended.
EXIT_CODE = 143


class StopRequest(StopSignal):
    """Notes SIGTERM and a deferred Ctrl-C for the training loop, which saves and ends at the next step.

    Further SIGTERMs have no effect until `stop_listening`, because launchers forward the signal that a host has already
    sent to every process.

    Args:
        on_listen: Called with this object when it takes the signal over.
        handles_sigterm: If False, `listen` does nothing.
    """

    def __init__(self, on_listen: Callable[[StopSignal], None], *, handles_sigterm: bool):
        self._on_listen, self.handles_sigterm = on_listen, handles_sigterm
        self.received = False
        self._previous: Any = None
        self.is_listening = False

    def listen(self) -> None:
        """Takes the signal over; does nothing on a thread that is not the main one, where Python forbids it."""
        is_main = threading.current_thread() is threading.main_thread()
        if self.is_listening or not is_main or not self.handles_sigterm:
            return
        self._previous = signal.signal(signal.SIGTERM, self._note)
        self.is_listening = True
        self._on_listen(self)

    def stop_listening(self) -> None:
        """Gives the signal back."""
        if self.is_listening and threading.current_thread() is threading.main_thread():
            if signal.getsignal(signal.SIGTERM) == self._note:
                signal.signal(signal.SIGTERM, self._previous or signal.SIG_DFL)
            self.is_listening = False

    def interrupt(self) -> None:
        """Notes a deferred Ctrl-C."""
        self.is_interrupted = True

    def _note(self, signum, frame) -> None:
        if self.received:
            return
        self.received = True
        # A forwarded copy of the signal must not interrupt the exit.
        process_exit.before_existing_handlers(lambda: signal.signal(signal.SIGTERM, signal.SIG_IGN))
        logging.warning(
            "SIGTERM: saving a checkpoint at the next step, then ending with exit code %d.", EXIT_CODE
        )
