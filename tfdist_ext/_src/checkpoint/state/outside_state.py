"""Saves the state that callbacks keep outside their attributes: in globals, closures, modules or the model.

A value is state if it changes after `on_train_begin`. It is restored only if the resuming program has started with the
same value, because any other one is a new setting.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import functools
import io
import sys
import types
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import Stateful
from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.state import bindings, callback_code, python_objects
from tfdist_ext._src.checkpoint.state.callback_attributes import VARIABLES, is_of_model, is_path, is_reference
from tfdist_ext._src.checkpoint.tensors import weight_digests
from tfdist_ext._src.step.inputs import fingerprints

_MAX_VARIABLE_SIZE = 1 << 16
# In numbers: values that are compared in full rather than by a sample, and values that are saved.
_MAX_COMPARED, _MAX_SAVED = 1 << 12, 1 << 22
_MAX_DEPTH, _MAX_MEMBERS = 3, 256
_SET_BY_KERAS = frozenset({"history", "stop_evaluating", "stop_predicting", "stop_training"})
_SAVED_OR_TOO_LARGE = (keras.Layer, keras.optimizers.Optimizer, keras.utils.PyDataset, Stateful)
_SCALARS = (type(None), bool, int, float, str, bytes, np.generic)


class _Slot(NamedTuple):
    """A value that the code of a callback reaches. `assign` is None if it must not be restored."""

    callback: str
    value: Any
    assign: Callable[[Any], None] | None


class OutsideState:
    """The values that the code of some callbacks uses, by path.

    Args:
        callbacks: The callbacks by name, after `on_train_begin`.
        saved: Objects that checkpoints save in another way.
        of_input: Objects that the input uses. Its replay changes them again, so they are not restored.
    """

    def __init__(
        self,
        callbacks: Mapping[str, keras.callbacks.Callback],
        saved: Collection[object] = (),
        of_input: Collection[object] = (),
    ) -> None:
        self._callbacks = callbacks
        self._saved = {id(one): one for one in saved}
        self._of_input = {id(one): one for one in of_input if not isinstance(one, _SCALARS)}
        slots = self._slots()
        self._first = {path: digest(slot.value) for path, slot in slots.items()}
        self._scalars = {path: slot.value for path, slot in slots.items() if isinstance(slot.value, _SCALARS)}
        self._has_loaded = False

    def state(self) -> dict[str, Any]:
        """Returns the first digest and the current content of each value that has changed and can be saved."""
        return {
            path: [self._first[path], _content(slot.value)]
            for path, slot in self._changed().items()
            if self._can_save(path, slot)
        }

    def unsaved(self) -> dict[str, dict[str, bool]]:
        """Returns the other values that have changed: by callback and path, whether a restart certainly resets it."""
        found: dict[str, dict[str, bool]] = {}
        for path, slot in self._changed().items():
            if not self._can_save(path, slot):
                # The input may repeat its changes, and a shuffled dataset has the same examples in any order.
                is_lost = slot.assign is not None and not isinstance(slot.value, tf.data.Dataset)
                found.setdefault(slot.callback, {})[path] = is_lost
        return found

    def load(self, state: Mapping[str, Any]) -> list[str]:
        """Restores the result of `state`, and returns the paths that keep the program's value instead."""
        kept = []
        for path, (_, value, assign) in self._slots().items():
            if assign is None:
                continue
            if path not in state:
                # A repeated `on_epoch_begin` may have set it.
                if self._has_loaded and self._scalars.get(path, value) is not value:
                    assign(self._scalars[path])
                continue
            first, content = state[path]
            is_known = self._first.get(path) in (first, digest(content)) or isinstance(value, VARIABLES)
            if is_known and not is_path(content):
                self._first[path] = first
                self._scalars.pop(path, None)
                _restore(value, content, assign)
            else:
                kept.append(path)
        self._has_loaded = True
        return kept

    def _changed(self) -> dict[str, _Slot]:
        digests = ((path, slot, digest(slot.value)) for path, slot in self._slots().items())
        return {path: slot for path, slot, now in digests if now is None or now != self._first.get(path)}

    def _can_save(self, path: str, slot: _Slot) -> bool:
        value = slot.value
        if slot.assign is None or self._first.get(path) is None or is_path(value):
            return False
        if isinstance(value, VARIABLES):
            local = _local(value)
            return isinstance(local, tf.Variable) and (local.shape.num_elements() or 0) <= _MAX_SAVED
        return python_objects.is_generator(value) or _is_plain(value, _MAX_SAVED)

    def _slots(self) -> dict[str, _Slot]:
        slots: dict[str, _Slot] = {}
        seen: dict[tuple[str, int], object] = {}
        for name, callback in self._callbacks.items():
            for path, value, assign in _bindings_of(callback):
                if (path, id(value)) not in seen:
                    seen[path, id(value)] = value
                    for key, slot in self._leaves(path, _Slot(name, value, assign), _MAX_DEPTH):
                        slots[key if key not in slots else f"{key} of {name}"] = slot
        return slots

    def _leaves(self, path: str, slot: _Slot, depth: int) -> Iterator[tuple[str, _Slot]]:
        name, value, _ = slot
        if id(value) in self._saved or is_of_model(value, self._callbacks[name].model):
            return
        if is_reference(value) and not python_objects.reshuffles(value):
            return
        if id(value) in self._of_input:
            yield path, _Slot(name, value, None)
        elif depth and (members := _members(value)):
            for key, member, assign in members:
                # An object may hold the training data too, which only a callback that names it can read.
                is_input = isinstance(member, Iterator | tf.data.Dataset)
                if not is_input or key[1:] in _names_in(self._callbacks[name]):
                    yield from self._leaves(path + key, _Slot(name, member, assign), depth - 1)
        else:
            yield path, slot


def _names_in(callback: keras.callbacks.Callback) -> set[str]:
    return {name for one in callback_code.functions_of(callback) for name in bindings.names_in(one.__code__)}


def _bindings_of(callback: keras.callbacks.Callback) -> Iterator[bindings.Binding]:
    functions, attributes = callback_code.functions_of(callback), vars(callback.model)
    for function in functions:
        yield from bindings.of_function(function)
    for owner in callback_code.bound_objects(callback).values():
        yield bindings.Binding(type(owner).__name__, owner, lambda _: None)  # It is restored in place.
    for name in sorted(_names_in(callback) & attributes.keys() - _SET_BY_KERAS):
        if not isinstance(attributes[name], VARIABLES):
            assign = functools.partial(setattr, callback.model, name)
            yield bindings.Binding(f"model.{name}", attributes[name], assign)


def _members(value: Any) -> list[bindings.Binding]:
    """Returns the parts of an object that are saved one by one; nothing if it is saved as a whole, or not at all."""
    if isinstance(value, keras.Layer):
        return [
            bindings.Binding(f".variables[{n}]", one, one.assign) for n, one in enumerate(value.variables)
        ]
    if isinstance(value, dict | list):
        if len(value) > _MAX_MEMBERS or _is_plain(value, _MAX_SAVED):
            return []
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return [
            bindings.Binding(f"[{key!r}]", item, functools.partial(value.__setitem__, key))
            for key, item in items
            if isinstance(key, str | int)
        ]
    kind = type(value)
    module = sys.modules.get(str(kind.__module__))
    is_own = bindings.is_of_program(vars(module)) if module else python_objects.is_own(kind)
    is_searched = is_own or isinstance(value, types.SimpleNamespace | argparse.Namespace)
    if not is_searched or not kind.__dictoffset__ or isinstance(value, Iterator | keras.utils.PyDataset):
        return []
    members = vars(value)
    return [
        bindings.Binding(f".{key}", item, functools.partial(members.__setitem__, key))
        for key, item in members.items()
    ]


def _is_plain(value: Any, limit: int) -> bool:
    """Returns whether a value can be written as plain data, and has at most `limit` numbers."""
    pending = [list(value) if isinstance(value, collections.deque) else value]
    while pending and limit >= 0:
        one = pending.pop()
        if isinstance(one, dict | list) or type(one) in (tuple, set):
            limit -= len(one)
            if limit >= 0 and isinstance(one, dict):
                pending += [*one, *one.values()]
            elif limit >= 0 and not plain_data.has_only_numbers(one):
                pending += one
        elif isinstance(one, np.ndarray) and not one.dtype.hasobject:
            limit -= one.size
        elif isinstance(one, tf.Tensor) and one.dtype.is_numeric and not tf.is_symbolic_tensor(one):
            limit -= one.shape.num_elements()
        elif not isinstance(one, _SCALARS):
            return False
    return limit >= 0


def _local(variable: Any) -> Any:
    """Returns this worker's copy, because reading a distributed variable can be a collective."""
    stored = compat.stored(variable) if isinstance(variable, keras.Variable) else variable
    return stored.values[0] if isinstance(stored, tf.distribute.DistributedValues) else stored


def _content(value: Any) -> Any:
    if isinstance(value, VARIABLES):
        return _local(value).numpy()
    if python_objects.is_generator(value):
        return python_objects.generator_state(value)
    return list(value) if isinstance(value, collections.deque) else value


def digest(value: Any) -> str | None:
    """Returns a text that changes with a value, or None if its progress cannot be seen."""
    with contextlib.suppress(Exception):  # User code. A value that cannot be inspected counts as changed.
        if isinstance(value, VARIABLES):
            return weight_digests.of_variables([value]).get(id(value), "")
        if python_objects.is_generator(value) or _is_plain(value, _MAX_COMPARED):
            return fingerprints.of_bytes(plain_data.dumps(_content(value)))
        if type(sample := fingerprint(value)) is not object:
            return fingerprints.of_bytes(repr(sample).encode())
    return None


def _restore(target: Any, content: Any, assign: Callable[[Any], None]) -> None:
    """Changes a mutable value in place, because the program may have other names for it."""
    if isinstance(target, VARIABLES):
        target.assign(content)
    elif python_objects.is_generator(target):
        python_objects.set_generator_state(target, content)
    elif isinstance(target, dict) and isinstance(content, dict):
        for key in target.keys() - content.keys():
            del target[key]
        for key, item in content.items():
            current = target[key] if isinstance(target, collections.defaultdict) else target.get(key)
            _restore(current, item, functools.partial(target.__setitem__, key))
    elif isinstance(target, list | collections.deque) and isinstance(content, list):
        target.clear()
        target.extend(content)
    elif isinstance(target, set) and isinstance(content, set):
        target.clear()
        target.update(content)
    elif _is_array_like(target, content):
        target[...] = content
    else:
        assign(content)


def _is_array_like(target: Any, content: Any) -> bool:
    if not (isinstance(target, np.ndarray) and isinstance(content, np.ndarray)):
        return False
    return bool(target.flags.writeable) and (target.shape, target.dtype) == (content.shape, content.dtype)


def fingerprint(value: Any) -> object:
    """Returns None for a value without state, and a new object for one whose progress cannot be seen."""
    if python_objects.reshuffles(value) or (isinstance(value, Iterator) and not isinstance(value, io.IOBase)):
        return object()
    if isinstance(value, VARIABLES):
        local = _local(value)
        is_small = (local.shape.num_elements() or 0) <= _MAX_VARIABLE_SIZE
        return fingerprints.of_tensor(tf.convert_to_tensor(local)) if is_small else None
    if is_reference(value) or isinstance(value, _SAVED_OR_TOO_LARGE):
        return None
    contents = python_objects.Contents(value)
    return contents.fingerprint, python_objects.generator_states(contents.generators)
