"""Finds the objects of a notebook that a task has changed in its own copy, and repeats the changes on the originals."""

from __future__ import annotations

import argparse
import collections
import contextlib
import dataclasses
import functools
import sys
import types
import zlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

# Their objects, such as layers and loggers, change when they are used, and hold no results.
_IGNORED_PACKAGES = {"absl", "keras", "logging", "tensorflow", "tfdist_ext"}
_ATOMS = {type(None), bool, int, float, str, bytes}
_METHODS = types.MethodType | types.BuiltinMethodType
_SEQUENCES = list | set | collections.deque


@dataclasses.dataclass(frozen=True)
class Unavailable:
    """Stands for an object that a task has stored in a variable of the caller, and that cannot leave the task."""

    kind: str

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name == "kind":
            raise AttributeError(name)
        raise AttributeError(
            f"This `{self.kind}` stayed in the task of `notebook_launcher`, so `{name}` is unavailable. "
            "Return it from the function, or return plain data such as `model.get_weights()`."
        )


class Snapshot:
    """The contents of variables, and of the objects in them.

    Args:
        variables: The name and the value of each.
    """

    def __init__(self, variables: Iterable[tuple[str, object]]):
        # By ID, a variable's name, the object and its digest. Data can have millions of lists, so these are tuples.
        self._parts: dict[int, tuple[str, object, int]] = {}
        # Keeps replaced items alive, so that their IDs remain unique.
        self._items: list[object] = []
        for name, root in variables:
            pending = [root]
            while pending:
                value = pending.pop()
                if type(value) in _ATOMS or id(value) in self._parts:
                    continue
                if isinstance(value, tuple):
                    pending += value
                elif isinstance(value, functools.partial):
                    pending += [*value.args, *value.keywords.values()]
                elif isinstance(value, _METHODS):
                    pending.append(value.__self__)
                elif part := _part(value):
                    self._parts[id(value)] = name, value, part[0]
                    self._items += part[1]
                    pending += part[1]

    def changed(self) -> Iterator[tuple[str, object]]:
        """Yields each object that has changed since the snapshot, with the name of a variable that holds it."""
        for name, value, digest in self._parts.values():
            if (now := _part(value)) is None or now[0] != digest:
                yield name, value


def contents(value: Any) -> Any:
    """Returns what `assign` needs to make another copy of an object equal to this one."""
    if _is_array(value) or _is_table(value):
        return value.copy()
    if isinstance(value, _SEQUENCES):
        return list(value)
    return dict(value) if isinstance(value, dict) else _attributes(value)


def assign(target: Any, new: Any) -> None:
    """Gives an object the result of `contents`, in place."""
    if _is_array(target):
        target[...] = new.reshape(target.shape)
    elif _is_table(target):
        target.__setstate__(new.__getstate__())
    elif isinstance(target, dict | _SEQUENCES):
        target.clear()
        (target.update if isinstance(target, dict | set) else target.extend)(new)
    else:
        for name in _attributes(target).keys() - new.keys():
            object.__delattr__(target, name)
        for name, value in new.items():
            with contextlib.suppress(AttributeError):  # A read-only property hides it.
                object.__setattr__(target, name, value)


def _is_array(value: object) -> bool:
    return "numpy" in sys.modules and isinstance(value, sys.modules["numpy"].ndarray)


def _is_table(value: object) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and isinstance(value, pandas.DataFrame | pandas.Series)


def _part(value: Any) -> tuple[int, Sequence[object]] | None:
    """Returns the digest and the items of an object that can hold results."""
    if isinstance(value, _SEQUENCES):
        items = list(value)
    elif isinstance(value, dict):
        items = [*value, *value.values()]
    elif _is_array(value):
        return _digest_of_array(value), ()
    elif _is_table(value):
        pandas = sys.modules["pandas"]
        return _digest_of_frame(pandas, pandas.DataFrame(value)), ()
    elif _holds_results(value):
        # Many private attributes of a library's class are caches.
        is_own = type(value).__module__ == "__main__" or _is_callback(value)
        items = [one for name, one in _attributes(value).items() if is_own or not name.startswith("_")]
    else:
        return None
    return hash(tuple(map(id, items))), items


def _digest_of_array(array: Any) -> int:
    blocks = sys.modules["numpy"].nditer(array, ["external_loop", "buffered", "refs_ok", "zerosize_ok"])
    return functools.reduce(lambda crc, block: zlib.crc32(block.tobytes(), crc), blocks, 0)


def _digest_of_frame(pandas: Any, frame: Any) -> int:
    def digest(column: Any) -> int:
        if isinstance(column, pandas.MultiIndex) or pandas.api.types.is_extension_array_dtype(column):
            # `to_numpy` would create new objects in each call.
            try:
                column = pandas.util.hash_pandas_object(column, index=False)
            except (TypeError, ValueError, NotImplementedError):  # Nested values are unhashable.
                return hash(tuple(map(repr, column)))
        return _digest_of_array(column.to_numpy())

    return hash(tuple(map(digest, [frame.index, frame.columns, *(column for _, column in frame.items())])))


def _is_callback(value: object) -> bool:
    return "keras" in sys.modules and isinstance(value, sys.modules["keras"].callbacks.Callback)


def _holds_results(value: object) -> bool:
    packages = [str(base.__module__).partition(".")[0] for base in type(value).__mro__]
    if _is_callback(value):
        # Keras' other callbacks only act on the model or write files.
        remembering = ("History", "EarlyStopping", "ModelCheckpoint", "ReduceLROnPlateau")
        return packages[0] not in _IGNORED_PACKAGES or type(value).__name__ in remembering
    if isinstance(value, type | types.ModuleType) or not _IGNORED_PACKAGES.isdisjoint(packages):
        return False
    is_namespace = isinstance(value, types.SimpleNamespace | argparse.Namespace)
    return is_namespace or packages[0] not in sys.stdlib_module_names


def _attributes(value: object) -> dict[str, object]:
    # The default state consists of `__dict__` and slots. It does not run a class's own `__getstate__`.
    state: Any = object.__getstate__(value)
    parts = state if isinstance(state, tuple) else [state]
    # Each `fit` sets these again.
    of_fit = {"_model", "params", "csv_file"} if _is_callback(value) else set()
    if of_fit and isinstance(value, sys.modules["keras"].callbacks.CSVLogger):
        of_fit.add("writer")
    return {str(name): one for part in parts for name, one in (part or {}).items() if name not in of_fit}
