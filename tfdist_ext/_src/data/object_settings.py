"""Selects the attributes of a layer, loss or optimizer that configure its computation.

`get_config` is unsuitable: custom classes may lack it, and it omits adapted state and later assignments. Instead, a
setting is an attribute named after a constructor argument, or a number or array that only setup methods assign.
Attributes that other methods assign, such as call counters and cached activations, differ between workers by design.
So do containers that a custom class fills while it runs.
"""

from __future__ import annotations

import dis
import functools
import inspect
import numbers
import re
import types
from collections.abc import Iterator, Mapping

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.step.inputs import fingerprints

_SETUP_METHOD = re.compile(r"__init__|build|compile|adapt|finalize_state|(set|load)_.*")
_PER_WORKER = re.compile(
    r"(^|_)(names?|seeds?|initializer|built|verbose|device|dir|path|file|filename|pid)$"
    r"|^_?((local_)?rank|is_chief|(worker|task)(_id|_index|_type)?)$"
)
_MUTATORS = frozenset("add append extend insert pop setdefault update".split())
_AUTOMATIC_NUMBER = re.compile(r"_\d+$")
_MAX_LENGTH = 80


def of(owner: object) -> Iterator[tuple[str, object]]:
    """Yields the name and value of each setting of an object."""
    kind: type = type(owner)
    arguments, constants, mutated = _setting_names(kind)
    for name, value in sorted(vars(owner).items()):
        if name in mutated and isinstance(value, (list, Mapping, np.ndarray)):
            continue
        if name in arguments or (
            name in constants and (isinstance(value, numbers.Number) or is_array(value))
        ):
            yield name, value


def is_argument(owner: object, name: str) -> bool:
    """Returns whether an attribute is named after an argument of the constructor."""
    kind: type = type(owner)
    return name in _setting_names(kind)[0]


def is_array(value: object) -> bool:
    """Returns whether a value is a numeric NumPy array or an eager tensor of numbers or strings."""
    if isinstance(value, np.ndarray):
        return value.dtype.kind in "biufc"
    is_eager = isinstance(value, tf.Tensor) and not tf.is_symbolic_tensor(value)
    return is_eager and value.dtype.is_numpy_compatible  # type: ignore[attr-defined]


def describe(value: object) -> str:
    """Returns a short description of a setting that contains no addresses, paths or generated names."""
    text = _describe(value)
    if len(text) <= _MAX_LENGTH:
        return text
    return f"{text[:_MAX_LENGTH]}... (fingerprint {fingerprints.of_bytes(text.encode())})"


def _describe(value: object) -> str:
    if isinstance(value, str):
        return "a path" if value.startswith("/") or "://" in value else repr(str(value))
    if value is None or isinstance(value, (numbers.Number, bytes)):
        return str(value)
    if isinstance(value, Mapping):
        items = [f"{_AUTOMATIC_NUMBER.sub('', _key(key))}: {_describe(item)}" for key, item in value.items()
                 if not _PER_WORKER.search(_key(key))]  # fmt: skip
        return "{" + ", ".join(sorted(items)) + "}"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(_describe, value)) + "]"
    if is_array(value):
        return f"array {fingerprints.of_tensor(tf.convert_to_tensor(value))}"
    return value.__name__ if inspect.isroutine(value) else type(value).__name__


def _key(key: object) -> str:
    return key if isinstance(key, str) else _describe(key)


@functools.lru_cache(maxsize=1024)
def _setting_names(kind: type) -> tuple[set[str], set[str], set[str]]:
    """Returns attribute names: constructor arguments, those assigned only in setup, and those possibly mutated."""
    arguments: set[str] = set()
    in_setup: set[str] = set()
    elsewhere: set[str] = set()
    mutated: set[str] = set()
    for base, name, method in _methods(kind):
        if name == "__init__":
            parameters = inspect.signature(method).parameters
            arguments.update(parameters, (f"_{parameter}" for parameter in parameters))
        if base in keras.Model.__mro__ or name == "get_config":
            continue
        code = list(_instructions(method.__code__))
        is_setup = _SETUP_METHOD.fullmatch(name)
        (in_setup if is_setup else elsewhere).update(one.argval for one in code if one.opname == "STORE_ATTR")
        if not is_setup and not base.__module__.startswith("keras."):
            loaded = {one.argval for one in code if one.opname in ("LOAD_ATTR", "LOAD_METHOD")}
            if loaded & _MUTATORS or any(one.opname == "STORE_SUBSCR" for one in code):
                mutated |= loaded
    per_worker = set(filter(_PER_WORKER.search, arguments | in_setup))
    return arguments - per_worker, in_setup - elsewhere - per_worker, mutated | elsewhere


def _methods(kind: type) -> Iterator[tuple[type, str, types.FunctionType]]:
    for base in kind.__mro__:
        for name, member in vars(base).items():
            method = inspect.unwrap(member) if callable(member) else None
            if isinstance(method, types.FunctionType):
                yield base, name, method


def _instructions(code: types.CodeType) -> Iterator[dis.Instruction]:
    for instruction in dis.get_instructions(code):
        yield instruction
        if isinstance(instruction.argval, types.CodeType):
            yield from _instructions(instruction.argval)
