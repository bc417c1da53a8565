"""Calls functions when a module has been imported, without importing it."""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import sys
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any

_hooks: dict[str, list[Callable[[Any], None]]] = {}


def call(name: str, hook: Callable[[Any], None]) -> None:
    """Calls `hook` with a module: now if it is imported, and otherwise once it has been executed."""
    if name in sys.modules:
        hook(sys.modules[name])
        return
    _hooks.setdefault(name, []).append(hook)
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)


class _Finder(importlib.abc.MetaPathFinder):
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name not in _hooks:
            return None
        # Earlier finders have declined, or have called this one.
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec: Any = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_hook(module: ModuleType) -> None:
                execute(module)
                for hook in _hooks.pop(name, ()) if module.__name__ == name else ():  # Loaders can be shared.
                    hook(module)

            spec.loader.exec_module = execute_and_hook
        return spec


_FINDER = _Finder()
