"""Connects `keras.distribution` to this package once Keras is imported, without importing Keras itself."""

from __future__ import annotations

import functools
import importlib
import importlib.abc
import importlib.machinery
import sys
import types
from collections.abc import Sequence
from typing import Any

_MODULE = "keras.distribution"


def install() -> None:
    """Prepares the module now, or when it is imported."""
    if _MODULE in sys.modules:
        _prepare(sys.modules[_MODULE])
    else:
        sys.meta_path.insert(0, _Finder())


class _Finder(importlib.abc.MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(fullname, path) if fullname == _MODULE else None
        if spec is not None and type(spec.loader) is importlib.machinery.SourceFileLoader and spec.origin:
            spec.loader = _Loader(fullname, spec.origin)
        return spec


class _Loader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module: types.ModuleType) -> None:
        super().exec_module(module)
        _prepare(module)


def _implementation() -> Any:
    """Returns the module that implements the API, or None on other backends."""
    if sys.modules["keras"].backend.backend() != "tensorflow":
        return None
    return importlib.import_module("tfdist_ext.scripts.keras_distribution")


def _prepare(module: Any) -> None:
    """Wraps the entry points, so that their first use loads the implementation."""
    if not {"initialize", "DataParallel", "ModelParallel"} <= vars(module).keys():
        return
    original = module.initialize

    @functools.wraps(original)
    def initialize(*args: Any, **kwargs: Any) -> None:
        implementation = _implementation()
        (original if implementation is None else implementation.initialize)(*args, **kwargs)

    module.initialize = initialize
    _wrap_constructor(module.DataParallel, connects=True)
    _wrap_constructor(module.ModelParallel, connects=False)


def _wrap_constructor(kind: Any, *, connects: bool) -> None:
    original = kind.__init__

    @functools.wraps(original)
    def construct(self: Any, *args: Any, **kwargs: Any) -> None:
        if implementation := _implementation():
            implementation.install()
            if connects:
                implementation.connect()
        original(self, *args, **kwargs)

    kind.__init__ = construct
