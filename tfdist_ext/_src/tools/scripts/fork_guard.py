"""Raises an error where a forked child of a script would wait forever for threads that it lacks."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import errors


class _ForkError(errors.TfdistError, RuntimeError):
    """Keeps its type and text when it passes through a Keras layer."""


class ForkGuard:
    """Rejects new weights in a child, and as an `OperationObserver`, its collectives."""

    def __init__(self, strategy: tf.distribute.Strategy):
        self._strategy, self._process, self._scopes = strategy, os.getpid(), contextlib.ExitStack()
        os.register_at_fork(after_in_child=self._forked)

    def check(self) -> None:
        """Raises in a child."""
        if os.getpid() != self._process:
            raise _ForkError(
                "A forked child process cannot create or run a distributed model, because TensorFlow's threads and "
                "the connections to other tasks stay in its parent. Call the function in the main process."
            )

    def submitting(self, stream: str) -> None:
        """See `OperationObserver`."""
        self.check()

    def submitted(self, stream: str) -> None:
        """See `OperationObserver`."""

    def bypassing(self) -> None:
        """See `OperationObserver`."""
        self.check()

    def _forked(self) -> None:
        def create(next_creator: Callable[..., Any], **options: Any) -> Any:
            if options.get("trainable"):
                self.check()
            return next_creator(**options)

        if tf.distribute.get_strategy() is self._strategy:
            self._scopes.enter_context(tf.variable_creator_scope(create))
