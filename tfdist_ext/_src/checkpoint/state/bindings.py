"""Finds the names outside a function that its code uses: globals, enclosed variables and attributes of modules."""

from __future__ import annotations

import functools
import types
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from tfdist_ext._src.checkpoint.state import python_objects


class Binding(NamedTuple):
    """A name, its value, and a function that assigns another value to it."""

    name: str
    value: Any
    assign: Callable[[Any], None]


def with_callees(functions: Iterable[types.FunctionType]) -> list[types.FunctionType]:
    """Returns functions, and those of the program that they refer to, directly or not."""
    found = list(dict.fromkeys(functions))
    for function in found:
        for _, value, _ in of_function(function):
            is_new = isinstance(value, types.FunctionType) and value not in found
            if is_new and (value.__globals__ is function.__globals__ or is_of_program(value.__globals__)):
                found.append(value)
    return found


def is_of_program(namespace: dict[str, Any]) -> bool:
    """Returns whether the globals of a module belong to the user's code rather than to an installed package."""
    is_installed = any(f"/{kind}-packages/" in str(namespace.get("__file__")) for kind in ("site", "dist"))
    return not is_installed and not python_objects.is_library(str(namespace.get("__name__")))


def names_in(code: types.CodeType) -> list[str]:
    """Returns the global and attribute names in a function's code, including that of nested functions."""
    return list(dict.fromkeys(name for one in nested_code(code) for name in one.co_names))


def nested_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yields a function's code, and that of the functions and comprehensions in it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from nested_code(constant)


def of_function(function: types.FunctionType) -> Iterator[Binding]:
    """Yields the names that one function uses."""
    code = function.__code__
    cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
    for name, value in python_objects.variables_of(function).items():
        if name in cells:
            yield Binding(name, value, functools.partial(setattr, cells[name], "cell_contents"))
        else:
            yield Binding(name, value, functools.partial(function.__globals__.__setitem__, name))
        if isinstance(value, types.ModuleType) and is_of_program(members := vars(value)):
            for key in filter(members.__contains__, names_in(code)):
                yield Binding(f"{name}.{key}", members[key], functools.partial(members.__setitem__, key))
