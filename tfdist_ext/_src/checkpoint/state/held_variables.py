"""Finds variables through Python attributes, which neither TensorFlow nor Keras tracks in plain objects."""

from __future__ import annotations

import collections
import functools
import inspect
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import TypeAlias

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state import bindings
from tfdist_ext._src.checkpoint.state.python_objects import is_own, own_methods

Variable: TypeAlias = tf.Variable | keras.Variable
_VARIABLES = (tf.Variable, keras.Variable, compat.ShardedVariable)
_SEQUENCES = (list, tuple, collections.deque)
_KERAS_OWNERS = (keras.Layer, keras.optimizers.Optimizer, keras.metrics.Metric)
_SEARCHED = (dict, types.SimpleNamespace, tf.Module, tf.random.Generator, keras.random.SeedGenerator)
_SET_UP = ("__init__", "build", "get_config")
_LIBRARIES = sys.stdlib_module_names | {"absl", "keras", "numpy", "tensorflow", "tfdist_ext"}


def held_variables(model: keras.Model | None, objects: Mapping[str, object]) -> dict[str, Variable]:
    """Returns the variables that are reachable through attributes and containers, tracked or not.

    Args:
        model: The model whose layers are searched, or None.
        objects: Further objects to search, by name.

    Returns:
        Each variable under its shortest path, which is the same in every run of a program.
    """
    return {path: value for path, value in _held(model, objects) if isinstance(value, _VARIABLES)}


def held_optimizers(model: keras.Model | None, objects: Mapping[str, object]) -> dict[str, keras.Optimizer]:
    """Like `held_variables` for optimizers. One that wraps others precedes them."""
    return {path: value for path, value in _held(model, objects) if isinstance(value, keras.Optimizer)}


def used_by_code(model: keras.Model | None) -> tuple[dict[str, Variable], dict[str, keras.Optimizer]]:
    """Returns the variables and the optimizers that only global or enclosed names of a model's code lead to."""
    held = dict(_held(model, {}))
    code = [found for path, value in held.items() for found in _code_of(path, value)]
    seen = {id(value): value for value in held.values()}
    roots = {}
    for path, value in code:
        kind: type = type(value)
        if _is_searched(kind) and id(value) not in seen:
            roots[path] = seen[id(value)] = value
    found = dict(_reachable(roots, seen))
    return (
        {path: value for path, value in found.items() if isinstance(value, _VARIABLES)},
        {path: value for path, value in found.items() if isinstance(value, keras.Optimizer)},
    )


def _code_of(path: str, value: object) -> Iterator[tuple[str, object]]:
    """Yields what the custom methods of an object use, and what its functions and losses do."""
    if isinstance(value, _VARIABLES):
        return
    methods = [one for one in own_methods(type(value)) if one.__name__ not in _SET_UP]
    yield from ((f"{path}/{name}", used) for name, used in _used_by(methods))
    for name, member in _members(value):
        if isinstance(member, functools.partial):
            yield f"{path}/{name}", [*member.args, member.keywords]
            member = member.func
        if isinstance(member, types.FunctionType | tf.types.experimental.PolymorphicFunction):
            function = inspect.unwrap(member)
            if isinstance(function, types.FunctionType) and is_own(function):
                yield from ((f"{path}/{name}/{key}", used) for key, used in _used_by([function]))
        elif isinstance(member, keras.Loss) and not is_own(type(member)) and name == "loss":
            yield from _code_of(f"{path}/{name}", member)


def _used_by(functions: Iterable[types.FunctionType]) -> Iterator[tuple[str, object]]:
    for function in bindings.with_callees(functions):
        yield from ((f"{function.__name__}/{one.name}", one.value) for one in bindings.of_function(function))


def _held(model: keras.Model | None, objects: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    layers = [] if model is None else compat.layers_of(model)
    roots = {**{str(number): layer for number, layer in enumerate(layers)}, **objects}
    return _reachable(roots, {id(root): root for root in roots.values()})


def _reachable(roots: Mapping[str, object], seen: dict[int, object]) -> Iterator[tuple[str, object]]:
    pending = collections.deque(roots.items())
    while pending:
        path, value = pending.popleft()
        yield path, value
        for name, member in () if isinstance(value, _VARIABLES) else _members(value):
            kind: type = type(member)
            if _is_searched(kind) and id(member) not in seen:
                seen[id(member)] = member
                pending.append((f"{path}/{name}", member))


@functools.lru_cache(maxsize=1024)
def _is_searched(kind: type) -> bool:
    # TensorFlow's wrappers of dictionaries and tuples are proxies, not subclasses.
    if issubclass(kind, (*_VARIABLES, *_SEQUENCES, *_KERAS_OWNERS, *_SEARCHED, *compat.CONTAINER_PROXIES)):
        return True
    if issubclass(kind, (type, types.ModuleType, keras.callbacks.Callback)):
        return False
    return str(kind.__module__).partition(".")[0] not in _LIBRARIES


def _members(value: object) -> Iterable[tuple[str | int, object]]:
    if isinstance(value, dict):
        # Other keys can be addresses, which change between runs.
        return (
            (key if isinstance(key, str) else f"#{n}", item) for n, (key, item) in enumerate(value.items())
        )
    if isinstance(value, _SEQUENCES):
        return enumerate(value)
    members = dict(vars(value)) if type(value).__dictoffset__ else {}
    for kind in type(value).__mro__:
        if "__slots__" in vars(kind):
            slots = [name for name, slot in vars(kind).items() if inspect.ismemberdescriptor(slot)]
            members |= {name: getattr(value, name, None) for name in slots}
    # `_self_` attributes are TensorFlow's tracking data, which changes when an object is saved.
    return [(name, members[name]) for name in sorted(members) if not name.startswith("_self_")]
