"""The `CallbackList` that Keras' loops call. It runs the participants around the user's callbacks."""

from __future__ import annotations

import abc
import contextlib
import functools
from collections.abc import Iterable, Iterator
from typing import Any

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.lazy_logs import LazyLogs
from tfdist_ext._src.step.loop.participant import Logs, Participant


class ParticipatingCallback(keras.callbacks.Callback, abc.ABC):
    """A callback through which the user adds a participant to `fit`, under any strategy or none."""

    def __init__(self) -> None:
        super().__init__()
        install()

    @abc.abstractmethod
    def participant(self, callbacks: keras.callbacks.CallbackList) -> Participant:
        """Returns the participant for one `fit`, given the list that contains this callback."""


class CallbackListener(Participant):
    """A participant of `fit` that adds others once the callbacks are known."""

    def participants(self, callbacks: keras.callbacks.CallbackList) -> Iterable[Participant]:
        """Returns further participants. Their `running` contexts are not entered."""
        return ()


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
            loop.add(_participants_of(callbacks, loop.model))
            for listener in [one for one in loop.participants if isinstance(one, CallbackListener)]:
                loop.add(listener.participants(callbacks))
        for name in _FORWARDED:
            setattr(self, name, getattr(callbacks, name))

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        """See `Participant.beginning`."""
        with self._beginning("fit"):
            self._inner.on_train_begin(*args, **kwargs)

    def on_test_begin(self, *args: Any, **kwargs: Any) -> None:
        """See `Participant.beginning`."""
        with self._beginning("evaluate"):
            self._inner.on_test_begin(*args, **kwargs)

    def on_predict_begin(self, *args: Any, **kwargs: Any) -> None:
        """See `Participant.beginning`."""
        with self._beginning("predict"):
            self._inner.on_predict_begin(*args, **kwargs)

    @contextlib.contextmanager
    def _beginning(self, kind: str) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            # A model's own `evaluate` can run validation with the list of `fit`.
            for participant in self._loop.participants if kind == self._loop.kind else ():
                stack.enter_context(participant.beginning())
            yield

    def on_epoch_begin(self, epoch: int, *args: Any, **kwargs: Any) -> None:
        """See `Participant.epoch_begins`."""
        for participant in self._loop.participants:
            participant.epoch_begins(epoch)
        with contextlib.ExitStack() as stack:
            for participant in self._loop.participants:
                stack.enter_context(participant.beginning_epoch())
            self._inner.on_epoch_begin(epoch, *args, **kwargs)

    def on_train_batch_begin(self, batch: int, *args: Any, **kwargs: Any) -> None:
        """See `Participant.step_begins`."""
        for participant in self._loop.participants:
            participant.step_begins(batch)
        self._inner.on_train_batch_begin(batch, *args, **kwargs)
        for participant in self._loop.participants:
            participant.step_runs()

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


def nested(values: Iterable[object]) -> list[keras.callbacks.Callback]:
    """Returns each callback among some values once, with those that a `CallbackList` or another callback holds."""
    found: dict[int, keras.callbacks.Callback] = {}

    def visit(value: object) -> None:
        if isinstance(value, (list, tuple)) and value and isinstance(value[0], keras.callbacks.Callback):
            for element in value:
                visit(element)
        elif isinstance(value, keras.callbacks.Callback) and id(value) not in found:
            found[id(value)] = value
            for attribute in vars(value).values():
                visit(attribute)

    for value in values:
        visit(value)
    return list(found.values())


def _participants_of(callbacks: keras.callbacks.CallbackList, model: keras.Model) -> Iterator[Participant]:
    lists = [one for one in nested([callbacks]) if isinstance(one, keras.callbacks.CallbackList)]
    # A list that a callback holds may belong to another model.
    members = {
        id(one): (one, within)
        for within in reversed(lists)
        for one in within.callbacks
        if isinstance(one, ParticipatingCallback) and (within is callbacks or one.model is model)
    }
    return (callback.participant(within) for callback, within in members.values())


def _receives_batch_logs(callbacks: keras.callbacks.CallbackList) -> bool:
    return type(callbacks) is not keras.callbacks.CallbackList or not all(
        compat.is_default_callback(one.on_train_batch_end) and compat.is_default_callback(one.on_batch_end)
        for one in callbacks.callbacks
    )
