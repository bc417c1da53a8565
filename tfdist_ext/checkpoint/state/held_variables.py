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

from tfdist_ext import compat

Variable: TypeAlias = tf.Variable | keras.Variable
_VARIABLES = (tf.Variable, keras.Variable, compat.ShardedVariable)
_SEQUENCES = (list, tuple, collections.deque)
_KERAS_OWNERS = (keras.Layer, keras.optimizers.Optimizer, keras.metrics.Metric)
_SEARCHED = (dict, types.SimpleNamespace, tf.Module, tf.random.Generator, keras.random.SeedGenerator)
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


def _held(model: keras.Model | None, objects: Mapping[str, object]) -> Iterator[tuple[str, object]]:
    layers = [] if model is None else compat.layers_of(model)
    roots = {**{str(number): layer for number, layer in enumerate(layers)}, **objects}
    pending = collections.deque(roots.items())
    seen = {id(root): root for root in roots.values()}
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
