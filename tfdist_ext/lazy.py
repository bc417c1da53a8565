"""How is a public name loaded when it is first used?

The shell command, and planning without a graph, must not wait for TensorFlow (PEP 562).
"""

from __future__ import annotations

import importlib
import pkgutil
import sys
from collections.abc import Callable, Mapping
from typing import Any

MODULE = ""
"""The home of a name that is a module of the package itself."""


def public_names(
    package: str, homes: Mapping[str, str]
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Returns the `__getattr__` and the `__dir__` of a package.

    Args:
        package: Its dotted name.
        homes: Each public name, and the module below the package that has it; with a leading dot, beside the package.

    Example:
        >>> load, names = public_names("tfdist_ext.data", {"rows_per_replica": "sharding"})
        >>> load("rows_per_replica").__name__
        'rows_per_replica'
    """

    def load(name: str) -> Any:
        if name not in homes:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        if homes[name] == MODULE:
            return importlib.import_module(f"{package}.{name}")
        value = getattr(importlib.import_module(f".{homes[name]}", package), name)
        setattr(sys.modules[package], name, value)
        return value

    return load, lambda: sorted({*vars(sys.modules[package]), *homes})


def distribute_names(
    module: str, replacements: Mapping[str, str]
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Returns the `__getattr__` and the `__dir__` of a module that mirrors a namespace of `tf.distribute`.

    Args:
        module: Its dotted name; `tfdist_ext.x` mirrors `tf.distribute.x`.
        replacements: The names that this package implements, each with a `module:attribute` path below `tfdist_ext`.
    """
    original = "tensorflow:distribute" + module.removeprefix("tfdist_ext")

    def names() -> list[str]:
        return [name for name in dir(pkgutil.resolve_name(original)) if not name.startswith("_")]

    def load(name: str) -> Any:
        if name in replacements:
            return pkgutil.resolve_name(f"tfdist_ext.{replacements[name]}")
        if name.startswith("_") or name not in names():
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return pkgutil.resolve_name(f"{original}.{name}")

    return load, names
