"""Undoes what additional runs of a step change in Python, and keeps them from using up Python's random numbers."""

from __future__ import annotations

import contextlib
import functools
import random
import threading
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.keras import own_generators

DRAWS = "it draws random numbers in Python or NumPy"
DRAWS_REMEDY = "For speed, draw random numbers with `keras.random`, and not in Python or NumPy."
_NUMBERS = (int, float)
_PLAIN = (*_NUMBERS, bool, str, type(None))


class Snapshot:
    """The attributes of a model's built layers, and the states of their generators.

    Args:
        model: The model.
        is_complete: Whether to cover flags, lists and TensorFlow's operation seeds, and not only numbers.

    Attributes:
        drawn_at: The first line of a step that has drawn numbers in Python or NumPy within `restored`, or "".
    """

    def __init__(self, model: keras.Model, is_complete: bool = False):
        self._model, self._is_complete, self.drawn_at = model, is_complete, ""
        self._take()

    def _take(self) -> None:
        kinds = _PLAIN if self._is_complete else _NUMBERS
        layers = [vars(one) for one in compat.layers_of(self._model) if one.built or one is self._model]
        self._values = [(own, {k: v for k, v in own.items() if type(v) in kinds}) for own in layers]
        self._generators = own_generators.States(self._model)
        self._lengths = [
            (value, len(value))
            for own in (layers if self._is_complete else ())
            for name, value in own.items()
            if isinstance(value, list) and not name.startswith("_")
        ]

    def restore(self) -> None:
        """Resets the attributes."""
        for attributes, values in self._values:
            if self._is_complete:
                for name in [k for k, v in attributes.items() if k not in values and type(v) in _PLAIN]:
                    del attributes[name]
            attributes.update(values)
        for items, length in self._lengths:
            while len(items) > length:
                items.pop()
        self._generators.restore()

    def _state_size(self) -> tuple[int, int]:
        return len(self._model.variables), len(self._model.metrics)

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        """Resets the attributes after a block, unless it has created variables or metrics."""
        size, operations = self._state_size(), compat.operation_seeds() if self._is_complete else None
        with contextlib.ExitStack() as stack:
            if operations is not None:
                stack.callback(operations.setstate, operations.getstate())
            stack.enter_context(_private_streams(self._is_extra_draw))
            stack.callback(lambda: self.restore() if self._state_size() == size else self._take())
            yield
            if self._state_size() == size:  # Otherwise they may have initialized weights.
                self.drawn_at = self.drawn_at or self._generators.place_of_change()

    def _is_extra_draw(self) -> bool:
        """Returns whether the caller is a step. Input threads, and layers that the step builds, draw for real."""
        if replica_state.current_replica() is None:
            return False
        place = _place_of_draw()
        self.drawn_at = self.drawn_at or place
        return bool(place) or replica_state.is_trial()


def _place_of_draw() -> str:
    """Returns the line that calls Python's or NumPy's generator, or "" if that initializes a layer."""
    return "" if compat.is_initializing() else compat.drawing_place()


def sparing_streams() -> contextlib.AbstractContextManager[None]:
    """Returns a context in which this thread calls a model only to build it, and so advances no random stream."""
    thread = threading.get_ident()
    return _private_streams(lambda: threading.get_ident() == thread and bool(_place_of_draw()))


def drawing_once() -> contextlib.AbstractContextManager[None]:
    """Returns a context in which only the first replica of the process advances its random streams."""

    def is_later_replica() -> bool:
        context = None if replica_state.current_replica() is None else tf.distribute.get_replica_context()
        return context is not None and compat.local_replica(context) > 0

    return _private_streams(is_later_replica)


@contextlib.contextmanager
def _private_streams(applies: Callable[[], bool]) -> Iterator[None]:
    """Diverts the calls of `random` and `np.random` for which a function holds to generators that are discarded."""

    def draw(shared: Callable[..., Any], private: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return (private if applies() else shared)(*args, **kwargs)

    # `RandomState(0)` would take entropy, which a script's generators without a seed may share.
    legacy = np.random.RandomState(np.random.MT19937(0))
    with contextlib.ExitStack() as stack:
        for module, private in ((random, random.Random(0)), (np.random, legacy)):
            names = [name for name in dir(private) if name in vars(module) and not name.startswith("_")]
            draws = {n: functools.partial(draw, vars(module)[n], getattr(private, n)) for n in names}
            stack.enter_context(compat.replaced(module, **draws))
        yield
