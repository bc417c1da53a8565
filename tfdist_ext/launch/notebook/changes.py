"""Notices which variables of a notebook a task has changed in its own copy, such as a `History` or a list."""

from __future__ import annotations

import collections
import dataclasses
import functools
import itertools
import sys
import zlib
from collections.abc import Container, Iterable, Sequence
from typing import Any

# Data can have millions of nested lists. Only the first items of a container are searched for further containers.
_MAX_SEARCHED_ITEMS = 100


@dataclasses.dataclass(frozen=True)
class _Part:
    """A container, array or callback. It keeps its items alive, so that their IDs remain unique."""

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
    numpy, pending = sys.modules.get("numpy"), [root]
    while pending:
        value: Any = pending.pop()
        if id(value) in parts:
            continue
        if isinstance(value, tuple):
            pending += value[:_MAX_SEARCHED_ITEMS]
        elif isinstance(value, functools.partial):
            pending += [*value.args, *value.keywords.values()]
        elif numpy and isinstance(value, numpy.ndarray):
            blocks = numpy.nditer(value, ["external_loop", "buffered", "refs_ok", "zerosize_ok"])
            digest = functools.reduce(lambda crc, block: zlib.crc32(block.tobytes(), crc), blocks, 0)
            parts[id(value)] = _Part(digest, [value])
        elif (items := _items(value)) is not None:
            parts[id(value)] = _Part(hash(tuple(map(id, items))), [value, items])
            pending += itertools.islice(items, _MAX_SEARCHED_ITEMS)


def _items(value: object) -> list[object] | None:
    if isinstance(value, dict | list | set | collections.deque):
        return list(value.values() if isinstance(value, dict) else value)
    keras = sys.modules.get("keras")
    if keras is None or not isinstance(value, keras.callbacks.Callback):
        return None
    # Keras' other callbacks act on the model or write files.
    has_results = isinstance(value, keras.callbacks.History | keras.callbacks.EarlyStopping)
    if not has_results and type(value).__module__.startswith(("keras.", "tfdist_ext.")):
        return None
    set_by_fit = vars(keras.callbacks.Callback())
    return [one for name, one in vars(value).items() if name not in set_by_fit]
