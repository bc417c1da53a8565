"""Finds the objects that the Python code of an input uses, without running that code."""

from __future__ import annotations

import functools
import os
import types
from collections.abc import Iterable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state import python_objects

_MAX_DEPTH, _NUM_SAMPLED = 6, 32


def roots_of(data: object) -> list[object]:
    """Returns a `PyDataset`, a generator, or the Python functions of a dataset."""
    if isinstance(data, keras.utils.PyDataset | types.GeneratorType):
        return [data]
    return list(compat.python_functions(data)) if isinstance(data, tf.data.Dataset) else []


def reachable(roots: Iterable[object]) -> Iterator[Any]:
    """Yields objects and what they use, depth first. It samples large containers, and repeats only texts."""
    seen: dict[int, object] = {}

    def visit(value: Any, depth: int) -> Iterator[Any]:
        if isinstance(value, str | bytes | os.PathLike):
            yield value
        elif id(value) not in seen:
            seen[id(value)] = value
            if isinstance(value, tf.Tensor):
                has_value = not tf.is_symbolic_tensor(value) and value.dtype not in (tf.variant, tf.resource)
                value = value.numpy() if has_value else None
            yield value
            for member in _members(value) if depth else ():
                yield from visit(member, depth - 1)

    for root in roots:
        yield from visit(root, _MAX_DEPTH)


def _members(value: Any) -> Iterable[object]:
    if isinstance(value, dict | list | tuple):
        return sampled(list(value.values() if isinstance(value, dict) else value))
    if isinstance(value, np.ndarray):
        return sampled(value.ravel()) if value.dtype.kind in "OSU" else ()
    if python_objects.is_table(value):
        return sampled(value.iloc[:: 1 + len(value) // _NUM_SAMPLED].to_numpy().ravel())
    if isinstance(value, functools.partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, types.MethodType):
        return [value.__self__, value.__func__]
    if isinstance(value, types.GeneratorType) and value.gi_frame is not None:
        frame = value.gi_frame
        return [*frame.f_locals.values(), *_named_by(value.gi_code, frame.f_globals)]
    if isinstance(value, types.FunctionType) and python_objects.is_own(value):
        used = [one for _, one in python_objects.used_by([value])]
        return [*used, *(value.__defaults__ or ()), *_named_by(value.__code__, {})]
    kind = type(value)
    if isinstance(value, type | types.ModuleType | keras.Layer) or not kind.__dictoffset__:
        return ()
    if (
        python_objects.is_own(kind)
        or isinstance(value, keras.utils.PyDataset)
        or "Namespace" in kind.__name__
    ):
        return [*vars(value).values(), *python_objects.own_methods(kind)]
    return ()


def _named_by(code: types.CodeType, scope: dict[str, Any]) -> Iterator[object]:
    yield from (scope[name] for name in code.co_names if name in scope)
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _named_by(constant, scope)
        elif isinstance(constant, str):
            yield constant


def sampled(items: Any) -> list[Any]:
    """Returns a few evenly spaced items."""
    return list(items[:: 1 + len(items) // (_NUM_SAMPLED + 1)])
