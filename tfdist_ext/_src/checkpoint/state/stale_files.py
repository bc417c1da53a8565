"""Stops a restarted program from reading a later version of a file that a checkpoint could not restore."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Iterable
from typing import Any

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.cluster.checks import preflight

_NAME = "files"
# Only native code reads other formats, and remote files.
_WATCHED = (".keras", ".weights.h5", ".weights.json", ".npy", ".npz", ".pkl", ".pickle", ".joblib")
# The time of the last change of each file. One that is written again is no longer stale.
_stale: dict[str, int | None] = {}


def guard(paths: Iterable[str]) -> None:
    """Makes reading these files an error.

    Raises:
        CheckpointError: Reading one of them would not be noticed.
    """
    for path in () if preflight.allows_difference(_NAME) else paths:
        if "://" in path or not path.endswith(_WATCHED):
            raise _error(path)
        _install()
        _stale[path] = _time_of(path)


def release(paths: Iterable[str]) -> None:
    """Undoes `guard`."""
    for path in paths:
        _stale.pop(path, None)


@functools.cache
def _install() -> None:
    stale, check = _stale, _check  # A hook outlives the globals of its module.

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if stale and event == "open" and "r" in (arguments[1] or ""):
            check(arguments[0])

    sys.addaudithook(audit)
    compat.replace(compat.keras_saving, "load_weights_only", _checking)


def _checking(original: Callable[..., Any]) -> Callable[..., Any]:
    def load(model: Any, filepath: Any, *arguments: Any, **keywords: Any) -> Any:
        _check(filepath)
        return original(model, filepath, *arguments, **keywords)

    return load


def _check(file: object) -> None:
    if isinstance(file, str | bytes | os.PathLike):
        path = os.path.abspath(os.fsdecode(file))
        if path in _stale and _stale[path] == _time_of(path):
            raise _error(path)


def _time_of(path: str) -> int | None:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return None


def _error(path: str) -> errors.CheckpointError:
    return errors.CheckpointError(
        f"{path} has changed since the `fit` that this restart skips had saved it, and the checkpoint has no copy. "
        f"Give each call of `fit` its own paths. {preflight.how_to_continue(_NAME)}",
        path=path,
    )
