"""One call of `fit`, `evaluate`, `predict` or a `*_on_batch` method, and the calls that are running."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

import keras
import tensorflow as tf

from tfdist_ext._src.step.loop.participant import Participant

_P = TypeVar("_P", bound=Participant)
# Innermost last. Shared by all threads, because Keras shuffles on the threads of the input pipeline.
_running: list[Loop] = []


class Repeat(Exception):  # noqa: N818 - a signal to the caller, not an error
    """Raised by a participant's `running` to make the same call again, with new participants."""


class Loop:
    """One call of a Keras loop.

    Args:
        kind: The name of the model's method.
        model: The model.
        strategy: The model's strategy if it is one of this package, else None.
        arguments: The arguments that the caller passed, by name.
        is_validation: Whether this is the `evaluate` that `fit` calls after an epoch.
        is_repeated: Whether the same call has just ended with `Repeat`.

    Attributes:
        participants: The features that take part, outermost first.
        is_within_fit: Whether a `fit` of the same model encloses this call.
        callbacks: The callbacks, once Keras has set them up.
        result: What the call returns. A participant can replace it when its `running` context exits.
        on_success: Closed when the call has returned, before the participants' contexts exit.
    """

    def __init__(
        self,
        kind: str,
        model: keras.Model,
        strategy: tf.distribute.Strategy | None = None,
        arguments: Mapping[str, Any] | None = None,
        is_validation: bool = False,
        is_repeated: bool = False,
    ):
        self.kind, self.model, self.strategy = kind, model, strategy
        self.arguments, self.is_validation, self.is_repeated = arguments or {}, is_validation, is_repeated
        self.participants: list[Participant] = []
        self.is_within_fit = any(outer.kind == "fit" and outer.model is model for outer in _running)
        self.callbacks: keras.callbacks.CallbackList | None = None
        self.result: Any = None
        self.on_success = contextlib.ExitStack()
        self._thread = threading.get_ident()
        self._muted: list[keras.callbacks.Callback] | None = None

    def add(self, participants: Iterable[Participant]) -> None:
        """Adds participants at the places of their stages."""
        self.participants = sorted([*self.participants, *participants], key=lambda one: one.stage)

    def find(self, kind: type[_P]) -> _P | None:
        """Returns the first participant of a class, or None."""
        return next((one for one in self.participants if isinstance(one, kind)), None)

    def run(self, call: Callable[[], Any]) -> Any:
        """Runs Keras' method within the contexts of the participants, and returns the result."""
        with contextlib.ExitStack() as stack:
            _running.append(self)
            stack.callback(self._release)
            for participant in self.participants:
                stack.enter_context(participant.running())
            self.result = call()
            self.on_success.close()
        result, self.result = self.result, None
        return result

    def _release(self) -> None:
        _running.remove(self)
        self.unmute()
        # Participants refer to the loop. Without the cycle, the input and the model are freed at once.
        self.participants = []
        self.on_success.pop_all()

    @property
    def is_muted(self) -> bool:
        """Whether the callbacks are skipped. Participants never are."""
        return self._muted is not None

    def mute(self) -> None:
        """Skips the callbacks until `unmute` or the end of the call."""
        assert self.callbacks is not None
        if self._muted is None:
            self._muted, self.callbacks.callbacks = self.callbacks.callbacks, []

    def unmute(self) -> None:
        """Calls the callbacks again."""
        if self._muted is not None and self.callbacks is not None:
            self.callbacks.callbacks, self._muted = self._muted, None


def running(strategy: tf.distribute.Strategy | None = None) -> Iterator[Loop]:
    """Yields the loops of all threads, innermost first; with `strategy`, only those of that strategy."""
    return (loop for loop in _running[::-1] if strategy is None or loop.strategy is strategy)


def current() -> Loop | None:
    """Returns the innermost loop of this thread, or None."""
    return next((loop for loop in running() if loop._thread == threading.get_ident()), None)
