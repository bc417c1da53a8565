"""Undoes what additional runs of a step change in Python, and notices their use of Python's random numbers."""

from __future__ import annotations

import contextlib
import functools
import inspect
import random
import traceback
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np

from tfdist_ext import compat
from tfdist_ext.keras_seams import differences, random_ops
from tfdist_ext.step import replica_state

_NUMBERS = (int, float)
_PLAIN = (*_NUMBERS, bool, str, type(None))


class Snapshot:
    """The attributes of a model's built layers.

    Args:
        model: The model.
        is_complete: Whether to cover flags, lists and TensorFlow's operation seeds, and not only numbers.

    Attributes:
        has_drawn: Whether a step in the latest block of `restored` has used `random` or `np.random`.
    """

    def __init__(self, model: keras.Model, is_complete: bool = False):
        self._model, self._is_complete, self.has_drawn = model, is_complete, False
        self._take()

    def _take(self) -> None:
        kinds = _PLAIN if self._is_complete else _NUMBERS
        layers = [vars(one) for one in compat.layers_of(self._model) if one.built or one is self._model]
        self._values = [(own, {k: v for k, v in own.items() if type(v) in kinds}) for own in layers]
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

    def _state_size(self) -> tuple[int, int]:
        return len(self._model.variables), len(self._model.metrics)

    @contextlib.contextmanager
    def restored(self) -> Iterator[None]:
        """Resets the attributes after a block, unless it has created variables or metrics."""
        size, operations = self._state_size(), compat.operation_seeds() if self._is_complete else None
        self.has_drawn = False
        with contextlib.ExitStack() as stack:
            if operations is not None:
                stack.callback(operations.setstate, operations.getstate())
            # `RandomState(0)` would take entropy, which a script's generators without a seed may share.
            legacy = np.random.RandomState(np.random.MT19937(0))
            for module, private in ((random, random.Random(0)), (np.random, legacy)):
                names = [name for name in dir(private) if name in vars(module) and not name.startswith("_")]
                draws = {
                    n: functools.partial(self._draw, vars(module)[n], getattr(private, n)) for n in names
                }
                stack.enter_context(compat.replaced(module, **draws))
            stack.callback(lambda: self.restore() if self._state_size() == size else self._take())
            yield

    def _draw(
        self, shared: Callable[..., Any], private: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Draws from the process's stream, which input threads use meanwhile, except in a trial."""
        if replica_state.current_replica() is not None:
            self.has_drawn = True
            modules = (
                frame.f_globals.get("__name__", "")
                for frame, _ in traceback.walk_stack(inspect.currentframe())
            )
            caller = next(name for name in modules if not name.startswith(("tensorflow.", __name__)))
            if not caller.startswith("keras."):  # Keras draws the seeds of layers that the step builds.
                differences.note("the step draws random numbers in Python or NumPy", random_ops.REMEDY)
        return (private if replica_state.is_trial() else shared)(*args, **kwargs)
