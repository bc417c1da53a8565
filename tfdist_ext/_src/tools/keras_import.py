"""Connects `keras.distribution` to this package once Keras is imported, without importing Keras itself."""

from __future__ import annotations

import functools
import importlib
import sys
from typing import Any

from tfdist_ext._src.base import operating_system


def _implementation() -> Any:
    """Returns the module that implements the API, or None on other backends."""
    if sys.modules["keras"].backend.backend() != "tensorflow":
        return None
    operating_system.require_posix("`keras.distribution` on TensorFlow")
    return importlib.import_module("tfdist_ext._src.tools.scripts.keras_distribution")


def prepare_distribution(module: Any) -> None:
    """Wraps the entry points of `keras.distribution`, so that their first use loads the implementation."""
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
