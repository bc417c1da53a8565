"""Finds the generators of NumPy and Python that a model's own code names, such as `np.random.default_rng(0)`."""

from __future__ import annotations

import contextlib
import inspect
import random
import types
from collections.abc import Iterable, Iterator
from typing import Any

import keras
import numpy as np

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.step.keras import known_code

_KINDS = (np.random.Generator, np.random.RandomState, random.Random)
_METHODS = ("call", "compute_loss", "predict_step", "test_step", "train_step")


class States:
    """The present states of the generators that the layers of a model can draw from."""

    def __init__(self, model: keras.Model):
        found = (pair for layer in compat.layers_of(model) for pair in _named_by(layer))
        self._saved = {id(one): (one, place, _state(one)) for one, place in found}

    def place_of_change(self) -> str:
        """Returns the location of a function that names a generator which has been used since, or ""."""
        for generator, place, state in self._saved.values():
            if not all(map(np.array_equal, *map(keras.tree.flatten, (_state(generator), state)))):
                return place
        return ""

    def restore(self) -> None:
        """Resets the generators."""
        for generator, _, state in self._saved.values():
            if isinstance(generator, np.random.Generator):
                generator.bit_generator.state = state
            elif isinstance(generator, np.random.RandomState):
                generator.set_state(state)
            else:
                generator.setstate(state)


def _state(generator: Any) -> Any:
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    return generator.getstate() if isinstance(generator, random.Random) else generator.get_state(legacy=False)


def _named_by(layer: keras.Layer) -> Iterator[tuple[Any, str]]:
    """Yields the generators that a layer's step can reach by name. One that only the input uses is left out."""

    def callees(function: types.FunctionType) -> list[types.FunctionType]:
        return [
            one for one in _own_functions(_values(function, layer)) if one.__globals__ is function.__globals__
        ]

    roots = [*(getattr(type(layer), name, None) for name in _METHODS), *vars(layer).values()]
    for function in reachable(_own_functions(roots), callees):
        for value in _values(function, layer):
            if isinstance(value, _KINDS) and not isinstance(value, random.SystemRandom):
                yield value, f"{function.__code__.co_filename}:{function.__code__.co_firstlineno}"


def _own_functions(values: Iterable[object]) -> list[types.FunctionType]:
    return [one for one in values if isinstance(one, types.FunctionType) and not known_code.is_known(one)]


def _values(function: types.FunctionType, layer: keras.Layer) -> Iterator[Any]:
    """Yields the nonlocal variables, global variables and attributes of the layer that a function names."""
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # It is empty.
            yield cell.cell_contents
    for code in reachable([function.__code__], lambda one: list(filter(inspect.iscode, one.co_consts))):
        for name in code.co_names:
            yield function.__globals__.get(name)
            yield inspect.getattr_static(layer, name, None)
