"""Saves what the callbacks of a script hold besides plain data, since their author has written no `state_dict`."""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import Stateful
from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.format.manifest import Piece
from tfdist_ext._src.checkpoint.state import file_anchors, python_objects
from tfdist_ext._src.checkpoint.state.callback_attributes import VARIABLES, is_of_keras, of_others
from tfdist_ext._src.checkpoint.state.callback_states import Baselines, CallbackStates
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.tools.scripts import whole_script

_OWNERS = (keras.Layer, keras.metrics.Metric, keras.optimizers.Optimizer)
_GENERATORS = (keras.random.SeedGenerator, tf.random.Generator)
_HELD = (*VARIABLES, *_OWNERS, *_GENERATORS, keras.utils.PyDataset, tf.data.Dataset)
_LARGE_SIZE = 1 << 16


class CallbackObjects(CallbackStates):
    """Also saves the variables and random generators that custom callbacks hold, and restores them in place.

    Lists and dictionaries that a callback has filled are restored in place too, because the script may share them.
    """

    def __init__(self, callbacks: Sequence[Any], own: Sequence[Any], baselines: Baselines) -> None:
        # Examples that a callback holds, such as its test set, are too large to compare as text.
        self._data = {
            id(value): (value, fingerprint)
            for callback in callbacks
            if not is_of_keras(callback)
            for value in vars(callback).values()
            if (fingerprint := _fingerprint_of_data(value))
        }
        super().__init__(callbacks, own, baselines)
        self._custom = {
            name: one
            for name, one in self._callbacks.items()
            if not is_of_keras(one) and not self.has_state_dict(one)
        }
        self._containers = {
            name: {key: value for key, value in vars(callback).items() if type(value) in (list, dict)}
            for name, callback in self._custom.items()
        }
        # Variables that do not change, such as those of a teacher model, are not saved.
        self._first_values = {
            name: {path: _fingerprint(part) for path, part in _parts(callback).items()}
            for name, callback in self._custom.items()
        }

    def locate(self, path: str) -> str:
        """See `CallbackStates`. A directory that is named after a worker's own clock is private."""
        turns = whole_script.current and whole_script.current.turns
        full = file_anchors.absolute(path)
        return turns.files.overlay.mirror(full) if turns and turns.files.overlay.covers(full) else path

    def is_saved_otherwise(self, value: object) -> bool:
        """See `CallbackStates`."""
        is_unchanged_data = id(value) in self._data and self._data[id(value)][1] == _fingerprint_of_data(
            value
        )
        return is_unchanged_data or bool(_held(value))

    def is_restored_in_place(self, value: object) -> bool:
        """See `CallbackStates`."""
        return type(value) in (list, dict) or bool(_held(value))

    def has_state_dict(self, callback: Any) -> bool:
        """See `CallbackStates`. One that is meant for another kind of checkpoint is ignored."""
        if not isinstance(callback, Stateful):
            return False
        try:
            plain_data.encode(callback.state_dict())
        except TypeError:
            return False
        return True

    def state(self) -> dict[str, Any]:
        """See `CallbackStates`."""
        state = super().state()
        for name, callback in self._custom.items():
            state[name]["held"] = {
                path: python_objects.generator_state(part)
                if python_objects.is_generator(part)
                else part.numpy()
                for path, part in _parts(callback).items()
                if _fingerprint(part) != self._first_values[name].get(path)
            }
            same = [key for key, value in self._containers[name].items() if vars(callback).get(key) is value]
            state[name]["in_place"] = [key for key in same if key in state[name]["state"]]
        return state

    def load(self, state: dict[str, Any]) -> list[str]:
        """See `CallbackStates`."""
        for name in self._custom.keys() & state.keys():
            values = state[name]["state"]
            for key in self._containers[name].keys() & state[name].get("in_place", ()):
                container = self._containers[name][key]
                if type(container) is type(values[key]):
                    container.clear()
                    (container.update if isinstance(container, dict) else container.extend)(values[key])
                    values[key] = container
        notes = super().load(state)
        for name in sorted(self._custom.keys() & state.keys()):
            parts, missing = _parts(self._custom[name]), set()
            for path, value in state[name].get("held", {}).items():
                if python_objects.is_generator(parts.get(path)):
                    python_objects.set_generator_state(parts[path], value)
                elif path in parts and tuple(parts[path].shape) == value.shape:
                    parts[path].assign(value)
                else:
                    missing.add(path.partition("/")[0])
            notes += [
                f"`{key}` of the callback {name} is not built yet, and starts over" for key in sorted(missing)
            ]
        return notes

    def pieces(self) -> list[Piece]:
        """See `CallbackStates`."""
        pieces = {piece.name: piece for piece in super().pieces()}
        for name, callback in self._custom.items():
            for key, value in vars(callback).items():
                if any(map(python_objects.reshuffles, _held(value))):
                    reason = f"its dataset `{key}` is shuffled in each pass, and its passes are not counted"
                    piece = pieces[f"callbacks/{name}"]
                    pieces[piece.name] = dataclasses.replace(piece, captured=False, reason=reason)
        return list(pieces.values())

    def report_outside_state(self, piece: Piece) -> Piece:
        """See `CallbackStates`. The script's warnings name each piece once."""
        return piece


def _held(value: object) -> list[Any]:
    """Returns the objects in an attribute that is one such object or a container of them."""
    items = (
        list(value.values())
        if isinstance(value, dict)
        else value
        if isinstance(value, list | tuple)
        else [value]
    )
    is_held = all(isinstance(item, _HELD) or python_objects.is_generator(item) for item in items)
    return list(items) if is_held else []


def _parts(callback: keras.callbacks.Callback) -> dict[str, Any]:
    """Returns the variables and random generators of a callback by path, without those of the trained model."""
    found: dict[str, Any] = {}
    for key, value in vars(callback).items():
        for number, item in enumerate([] if of_others(callback, key) else _held(value)):
            if isinstance(item, keras.utils.PyDataset):
                parts = list(python_objects.Contents(item).generators.values())
            elif isinstance(item, _GENERATORS):
                parts = [item.state]
            else:
                parts = (
                    item.variables
                    if isinstance(item, _OWNERS)
                    else []
                    if isinstance(item, tf.data.Dataset)
                    else [item]
                )
            found |= {f"{key}/{number}/{index}": part for index, part in enumerate(parts)}
    model = callback.model
    trained = [*model.variables, *model.metrics_variables, *getattr(model.optimizer, "variables", ())]
    ids = {id(one) for variable in trained for one in (variable, compat.stored(variable))}
    return {path: part for path, part in found.items() if id(part) not in ids}


def _fingerprint_of_data(value: object) -> list[str]:
    """Returns fingerprints of large or non-numeric arrays, or of a tuple of them; an empty list for anything else."""
    items = value if isinstance(value, tuple) else [value]
    if not all(isinstance(item, np.ndarray | tf.Tensor) or python_objects.is_table(item) for item in items):
        return []
    arrays = [np.asarray(item) for item in items]
    if not any(array.size > _LARGE_SIZE or array.dtype.hasobject for array in arrays) and not any(
        map(python_objects.is_table, items)
    ):
        return []
    return [
        python_objects.Contents(array).fingerprint
        if array.dtype.hasobject
        else f"{zlib.crc32(np.ascontiguousarray(array).view(np.uint8).data)}"
        for array in arrays
    ]


def _fingerprint(part: Any) -> object:
    if python_objects.is_generator(part):
        return python_objects.generator_state(part)
    return fingerprints.of_tensor(tf.convert_to_tensor(part))
