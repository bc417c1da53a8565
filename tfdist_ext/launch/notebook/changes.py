"""Notices which variables of a notebook a task has changed in its own copy, such as a `History` or a list."""

from __future__ import annotations

import argparse
import collections
import dataclasses
import functools
import itertools
import sys
import types
import zlib
from collections.abc import Container, Iterable, Sequence
from typing import Any

# Data can have millions of nested lists. Only the first items of a container are searched for further containers.
_MAX_SEARCHED_ITEMS = 100
# Their objects, such as layers and loggers, change when they are used, and hold no results.
_IGNORED_PACKAGES = {"absl", "keras", "logging", "tensorflow", "tfdist_ext"}


@dataclasses.dataclass(frozen=True)
class _Part:
    """A container, array or other object. It keeps its items alive, so that their IDs remain unique."""

    digest: int
    referents: Sequence[object] = dataclasses.field(compare=False)


class Snapshot:
    """The contents of variables.

    Args:
        variables: The name and the value of each.
    """

    def __init__(self, variables: Iterable[tuple[str, object]]):
        self._parts: dict[str, dict[int, _Part]] = collections.defaultdict(dict)
        for name, value in variables:
            _collect(value, self._parts[name])

    def changed_since(self, earlier: Snapshot, returned: Container[int]) -> list[str]:
        """Returns the names of the changed variables, unless the ID of a changed part is in `returned`."""
        changed = {
            name: [key for key, part in parts.items() if part != earlier._parts[name].get(key)]
            for name, parts in self._parts.items()
        }
        return [name for name, keys in changed.items() if keys and not any(key in returned for key in keys)]


def _collect(root: object, parts: dict[int, _Part]) -> None:
    numpy, pandas, pending = sys.modules.get("numpy"), sys.modules.get("pandas"), [root]
    while pending:
        value: Any = pending.pop()
        if id(value) in parts:
            continue
        if isinstance(value, tuple):
            pending += value[:_MAX_SEARCHED_ITEMS]
        elif isinstance(value, functools.partial):
            pending += [*value.args, *value.keywords.values()]
        elif numpy and isinstance(value, numpy.ndarray):
            parts[id(value)] = _Part(_digest_of_array(value), [value])
        elif pandas and isinstance(value, pandas.DataFrame | pandas.Series):
            parts[id(value)] = _Part(_digest_of_frame(pandas, pandas.DataFrame(value)), [value])
        elif (items := _items(value)) is not None:
            parts[id(value)] = _Part(hash(tuple(map(id, items))), [value, items])
            pending += itertools.islice(items, _MAX_SEARCHED_ITEMS)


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


def _attributes(value: object) -> list[object] | None:
    """Returns the attributes of an object. Private ones of a library's class are left out, because many are caches."""
    packages = [str(base.__module__).partition(".")[0] for base in type(value).__mro__]
    if isinstance(value, type | types.ModuleType) or not _IGNORED_PACKAGES.isdisjoint(packages):
        return None
    if packages[0] in sys.stdlib_module_names and not isinstance(
        value, types.SimpleNamespace | argparse.Namespace
    ):
        return None
    # The default state consists of `__dict__` and slots. It does not run a class's own `__getstate__`.
    state: Any = object.__getstate__(value)
    return [
        one
        for part in (state if isinstance(state, tuple) else [state])
        for name, one in (part or {}).items()
        if packages[0] == "__main__" or not str(name).startswith("_")
    ]


def _items(value: object) -> list[object] | None:
    if isinstance(value, dict | list | set | collections.deque):
        return list(value.values() if isinstance(value, dict) else value)
    keras = sys.modules.get("keras")
    if keras is None or not isinstance(value, keras.callbacks.Callback):
        return _attributes(value)
    # Keras' other callbacks act on the model or write files.
    has_results = isinstance(value, keras.callbacks.History | keras.callbacks.EarlyStopping)
    if not has_results and type(value).__module__.startswith(("keras.", "tfdist_ext.")):
        return None
    set_by_fit = vars(keras.callbacks.Callback())
    return [one for name, one in vars(value).items() if name not in set_by_fit]
