"""The `CallbackList` that Keras' loops call. It runs the participants around the user's callbacks."""

from __future__ import annotations

import abc
import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import keras

from tfdist_ext import compat
from tfdist_ext.loop import loop as loops
from tfdist_ext.loop.lazy_logs import LazyLogs
from tfdist_ext.loop.participant import Logs, Participant


class ParticipatingCallback(keras.callbacks.Callback, abc.ABC):
    """A callback through which the user adds a participant to `fit`, under any strategy or none."""

    def __init__(self) -> None:
        super().__init__()
        install()

    @abc.abstractmethod
    def participant(self, callbacks: keras.callbacks.CallbackList) -> Participant:
        """Returns the participant for one `fit`, given the list that contains this callback."""


class LoopCallbacks(keras.callbacks.CallbackList):
    """Forwards every event to the loop's own `CallbackList`, which may be a subclass that the user passed.

    Args:
        loop: The loop.
        callbacks: Its callbacks, with their model and parameters set.
    """

    def __init__(self, loop: loops.Loop, callbacks: keras.callbacks.CallbackList):
        self._loop, self._inner = loop, callbacks
        loop.callbacks = callbacks
        if loop.kind == "fit":
            loop.add(_participants_of(callbacks))
        for name in _FORWARDED:
            setattr(self, name, getattr(callbacks, name))

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    def on_train_begin(self, logs: Logs = None) -> None:
        """See `Participant.beginning`."""
        self._begin("fit", self._inner.on_train_begin, logs)

    def on_test_begin(self, logs: Logs = None) -> None:
        """See `Participant.beginning`."""
        self._begin("evaluate", self._inner.on_test_begin, logs)

    def on_predict_begin(self, logs: Logs = None) -> None:
        """See `Participant.beginning`."""
        self._begin("predict", self._inner.on_predict_begin, logs)

    def _begin(self, kind: str, call: Callable[[Logs], None], logs: Logs) -> None:
        with contextlib.ExitStack() as stack:
            # A model's own `evaluate` can run validation with the list of `fit`.
            for participant in self._loop.participants if kind == self._loop.kind else ():
                stack.enter_context(participant.beginning())
            call(logs)

    def on_epoch_begin(self, epoch: int, logs: Logs = None) -> None:
        """See `Participant.epoch_begins`."""
        for participant in self._loop.participants:
            participant.epoch_begins(epoch)
        self._inner.on_epoch_begin(epoch, logs)

    def on_train_batch_begin(self, batch: int, logs: Logs = None) -> None:
        """See `Participant.step_begins`."""
        for participant in self._loop.participants:
            participant.step_begins(batch)
        self._inner.on_train_batch_begin(batch, logs)

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        """See `Participant.step_ended`. Lazy logs are fetched only if a callback receives them."""
        if isinstance(logs, LazyLogs) and not _receives_batch_logs(self._inner):
            logs = {}
        self._inner.on_train_batch_end(batch, logs)
        for participant in reversed(self._loop.participants):
            participant.step_ended()

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        """See `Participant.ending_epoch`."""
        with contextlib.ExitStack() as stack:
            for participant in self._loop.participants:
                stack.enter_context(participant.ending_epoch(epoch, logs))
            self._inner.on_epoch_end(epoch, logs)

    def on_train_end(self, logs: Logs = None) -> None:
        """See `Participant.ending`."""
        with contextlib.ExitStack() as stack:
            for participant in self._loop.participants:
                logs = stack.enter_context(participant.ending(logs))
            self._inner.on_train_end(logs=logs)


_FORWARDED = [
    name
    for name in dir(keras.callbacks.CallbackList)
    if name.startswith(("on_", "set_")) and name not in vars(LoopCallbacks)
]


@functools.cache
def install() -> None:
    """Makes Keras' loops use `LoopCallbacks`."""
    compat.wrap_callback_lists(_for_current_loop)


def _for_current_loop(callbacks: keras.callbacks.CallbackList, model: keras.Model, is_fit: bool) -> Any:
    if isinstance(callbacks, LoopCallbacks):
        callbacks = callbacks._inner
    loop = loops.current()
    if loop is not None and loop.model is model and loop.callbacks is None:
        return LoopCallbacks(loop, callbacks)
    # Only strategies wrap `fit`. A callback cannot, because `model.fit` is looked up before its arguments are created.
    return LoopCallbacks(loops.Loop("fit", model), callbacks) if is_fit else callbacks


def _participants_of(callbacks: keras.callbacks.CallbackList) -> Iterator[Participant]:
    for callback in callbacks.callbacks:
        if isinstance(callback, ParticipatingCallback):
            yield callback.participant(callbacks)
        elif isinstance(callback, keras.callbacks.CallbackList):
            yield from _participants_of(callback)


def _receives_batch_logs(callbacks: keras.callbacks.CallbackList) -> bool:
    return type(callbacks) is not keras.callbacks.CallbackList or not all(
        compat.is_default_callback(one.on_train_batch_end) and compat.is_default_callback(one.on_batch_end)
        for one in callbacks.callbacks
    )
