"""Reads from the code of a callback what it can do."""

from __future__ import annotations

import dis
import itertools
import re
import types
from collections.abc import Collection, Iterable, Iterator

import keras

from tfdist_ext._src.checkpoint.state import bindings, python_objects

_STEERING = (
    keras.callbacks.EarlyStopping,
    keras.callbacks.LearningRateScheduler,
    keras.callbacks.ReduceLROnPlateau,
)
_CHANGES = frozenset({"assign", "assign_add", "assign_sub", "load_weights", "set_value", "set_weights"})
_SETTINGS = frozenset({"learning_rate", "lr", "rate", "stop_training", "trainable"})
_STORES = ("STORE_ATTR", "STORE_DEREF", "STORE_GLOBAL", "STORE_SUBSCR")
_MUTATIONS = frozenset({"add", "append", "assign", "assign_add", "extend", "pop", "setdefault", "update"})
_BATCH_HOOK = re.compile(r"on_(train_)?batch_(begin|end)")
_IDENTITY = re.compile(r"(?i)leader|chief|rank$|task_(id|type|index)|worker_(id|index)|TF_CONFIG")


def functions_of(callback: keras.callbacks.Callback) -> list[types.FunctionType]:
    """Returns the custom methods of a callback, the functions that it holds, and the program's that these call."""
    held = [value for value in vars(callback).values() if isinstance(value, types.FunctionType)]
    owners = [callback, *bound_objects(callback).values()]
    return bindings.with_callees(
        [*(one for owner in owners for one in python_objects.own_methods(type(owner))), *held]
    )


def bound_objects(callback: keras.callbacks.Callback) -> dict[str, object]:
    """Returns the objects whose methods a callback holds, by the name of the attribute."""
    return {name: one.__self__ for name, one in vars(callback).items() if isinstance(one, types.MethodType)}


def steers_training(callback: keras.callbacks.Callback) -> bool:
    """Returns whether a callback assigns variables or settings of the model, or can stop training."""
    return isinstance(callback, _STEERING) or any(
        one.argval in (_SETTINGS if one.opname == "STORE_ATTR" else _CHANGES)
        for function in functions_of(callback)
        for one in _instructions(function)
    )


def parts_workers(callback: keras.callbacks.Callback) -> bool:
    """Returns whether a callback runs for each batch, and stores something after it has asked which worker it is."""
    functions = [one for one in functions_of(callback) if one.__name__ != "__init__"]
    hooks = [*(one.__name__ for one in functions), *vars(callback)]
    storing = _MUTATIONS | {one.__name__ for one in functions if _stores(_instructions(one), _MUTATIONS)}
    after_asking = (
        itertools.dropwhile(lambda one: not _IDENTITY.search(str(one.argval)), _instructions(function))
        for function in functions
    )
    return any(map(_BATCH_HOOK.fullmatch, hooks)) and any(_stores(one, storing) for one in after_asking)


def _stores(instructions: Iterable[dis.Instruction], methods: Collection[str]) -> bool:
    return any(one.opname in _STORES or one.argval in methods for one in instructions)


def _instructions(function: types.FunctionType) -> Iterator[dis.Instruction]:
    """Yields the instructions that have a name or store something, including those of nested functions."""
    for code in bindings.nested_code(function.__code__):
        for one in dis.get_instructions(code):
            if one.opcode in dis.hasname or one.opname in ("LOAD_DEREF", *_STORES):
                yield one
