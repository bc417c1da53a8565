"""Loads the names of a public module on first use (PEP 562), so that importing it does not import TensorFlow.

Such a module lists its imports under `if TYPE_CHECKING:`, where type checkers and this module find them.
"""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import pkgutil
import sys
from collections.abc import Callable, Collection
from typing import Any

from tfdist_ext._src.base import builds

_Hooks = tuple[Callable[[str], Any], Callable[[], list[str]]]


@functools.cache
def _imports(module: str) -> dict[str, tuple[str, str]]:
    """Returns the module and the original name of each deferred import."""
    blocks = [
        node for node in ast.parse(inspect.getsource(sys.modules[module])).body if isinstance(node, ast.If)
    ]
    statements = [node for block in blocks for node in block.body if isinstance(node, ast.ImportFrom)]
    return {one.asname or one.name: (str(node.module), one.name) for node in statements for one in node.names}


def public_names(module: str, from_tensorflow: Collection[str] | None = ()) -> _Hooks:
    """Returns the `__getattr__` and the `__dir__` of a public module.

    Args:
        module: Its dotted name.
        from_tensorflow: The names that `tfdist_ext.x` takes from `tf.distribute.x`; None for all that it lacks.
    """
    original = "tensorflow:distribute" + module.removeprefix("tfdist_ext")

    def mirrored() -> Collection[str]:
        if from_tensorflow is not None:
            return from_tensorflow
        return [name for name in dir(pkgutil.resolve_name(original)) if not name.startswith("_")]

    def find(name: str) -> Any:
        if not name.startswith("_"):
            if name in _imports(module):
                home, member = _imports(module)[name]
                if home == module:
                    return importlib.import_module(f"{module}.{member}")
                return vars(sys.modules[module]).setdefault(name, pkgutil.resolve_name(f"{home}:{member}"))
            if name in mirrored():
                return pkgutil.resolve_name(f"{original}.{name}")
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    def load(name: str) -> Any:
        try:
            return find(name)
        except ModuleNotFoundError as error:
            if error.name != "tensorflow":
                raise
            raise ModuleNotFoundError(f"`{module}.{name}`: {builds.MISSING}", name=error.name) from None

    return load, lambda: sorted({*_imports(module), *mirrored()})
