"""Defers the first `KeyboardInterrupt` of a `fit`, and reports the exception that ends the call.

Without a strategy, no code of this package encloses `fit`. Its callback list and its epoch iterators are therefore
wrapped for the duration of the call.
"""

from __future__ import annotations

import contextlib
import functools
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, process_exit

_HOOKS = [
    f"on_{scope}_{edge}"
    for scope in ("epoch", "train_batch", "test", "test_batch")
    for edge in ("begin", "end")
]


class Interrupts:
    """Watches the `fit` that is starting, until it fails or `close` is called.

    Args:
        callbacks: The callbacks of the call.
        on_failure: Called once if an exception ends the call.
        on_interrupt: Called for the first interrupt, which the owner raises when the state is consistent. With None,
            no interrupt is deferred.
        defers_callbacks: Whether an interrupt that a callback raises is deferred, as that of SIGINT is.
    """

    def __init__(
        self,
        callbacks: keras.callbacks.CallbackList,
        on_failure: Callable[[], None],
        on_interrupt: Callable[[], None] | None,
        *,
        defers_callbacks: bool,
    ):
        self._on_interrupt = on_interrupt
        self._on_failure: Callable[[], None] | None = on_failure
        self._defers_callbacks, self._fit = defers_callbacks, compat.RunningFit.current()
        self._undo = contextlib.ExitStack()
        self._previous: Any = signal.getsignal(signal.SIGINT)
        if self._fit is None:
            return
        hooks = {name: functools.partial(self._run_hook, name, getattr(callbacks, name)) for name in _HOOKS}
        self._undo.enter_context(compat.replaced(callbacks, **hooks))
        self._watch_steps(self._fit.epochs)
        if (
            on_interrupt
            and callable(self._previous)
            and threading.current_thread() is threading.main_thread()
        ):
            signal.signal(signal.SIGINT, self._handle)

    def close(self) -> None:
        """Restores the previous SIGINT handler and releases the call."""
        self._fit = self._on_failure = self._on_interrupt = None
        self._release_signal()
        self._undo.close()

    def _release_signal(self) -> None:
        if signal.getsignal(signal.SIGINT) == self._handle:
            signal.signal(signal.SIGINT, self._previous)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Returns a context for code whose exceptions end the call."""
        try:
            yield
        except BaseException:
            self._fail()
            raise

    def _fail(self) -> None:
        on_failure = self._on_failure
        self.close()
        if on_failure is not None:
            on_failure()

    def _watch_steps(self, epochs: Any) -> None:
        if epochs is None or "catch_stop_iteration" in vars(epochs):
            return
        original = epochs.catch_stop_iteration

        @contextlib.contextmanager
        def watched() -> Iterator[None]:
            with self.watching(), original():
                yield

        self._undo.enter_context(compat.replaced(epochs, catch_stop_iteration=watched))

    def _run_hook(self, name: str, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if name == "on_test_begin" and self._fit is not None:
            self._watch_steps(self._fit.validation_epochs)
        try:
            hook(*args, **kwargs)
        except (StopIteration, tf.errors.OutOfRangeError):  # Keras ends only the epoch.
            raise
        except BaseException as error:
            remaining = compat.remaining_hooks(error, name)
            if remaining is None or not self._defers_callbacks or not self._defer(error):
                self._fail()
                raise
            with self.watching():
                for call in remaining:
                    call()

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if process_exit.is_copy_of_interrupt():
            return
        if self._fit is None or not self._fit.is_running():  # It has failed outside its steps and callbacks.
            self.close()
        try:
            self._previous(number, frame)
        except KeyboardInterrupt as error:
            if not self._defer(error):
                self._release_signal()
                raise

    def _defer(self, error: BaseException) -> bool:
        # A subclass has a meaning of its own, which a new `KeyboardInterrupt` would lose.
        if type(error) is not KeyboardInterrupt or self._on_interrupt is None or self._fit is None:
            return False
        on_interrupt, self._on_interrupt = self._on_interrupt, None
        on_interrupt()
        logging.warning("%s. Interrupt again to stop at once.", process_exit.DEFERRED_INTERRUPT)
        return True
