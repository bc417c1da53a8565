"""Logs of a step that are fetched only when they are read.

With parameter servers, fetching them in every step costs the chief as much as half an update. Without a progress bar or
a batch callback, only the logs of an epoch's last step are read.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any


class LazyLogs(dict[str, Any]):
    """A dictionary that is filled on first access.

    Args:
        read: Fetches the logs.

    Example:
        >>> logs = LazyLogs(lambda: {"loss": 0.5})
        >>> dict(logs), len(logs), logs["loss"]
        ({'loss': 0.5}, 1, 0.5)
    """

    def __init__(self, read: Callable[[], Mapping[str, Any]]):
        super().__init__()
        self._read: Callable[[], Mapping[str, Any]] | None = read

    def fetch(self) -> None:
        """Fetches the logs, unless that has happened."""
        read = self._read
        if read is not None:
            super().update(read())
            self._read = None


def _fetching(name: str) -> Callable[..., Any]:
    original = getattr(dict, name)

    def method(self: LazyLogs, *args: Any, **kwargs: Any) -> Any:
        self.fetch()
        return original(self, *args, **kwargs)

    method.__name__ = name
    return method


# Without `__iter__`, `dict(logs)` would copy the entries without calling any method.
_OPERATORS = "contains delitem eq getitem iter len ne or repr reversed ror setitem".split()
_METHODS = "clear copy get items keys pop popitem setdefault update values".split()
for _name in [*(f"__{operator}__" for operator in _OPERATORS), *_METHODS]:
    setattr(LazyLogs, _name, _fetching(_name))
