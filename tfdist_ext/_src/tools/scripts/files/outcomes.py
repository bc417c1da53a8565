"""The result or the error of a call, as JSON."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from typing import Any

# Has "value" or "error", and whatever else the kind of call needs.
Outcome = dict[str, Any]
_WITH_MESSAGE = {
    kind.__name__: kind for kind in (OSError, FileNotFoundError, shutil.Error, shutil.SameFileError)
}


def of_error(error: BaseException) -> Outcome | None:
    """Returns the outcome of a failed call, or None if the error cannot be created again."""
    kind = type(error)
    if isinstance(error, OSError) and kind.__module__ == "builtins" and error.errno is not None:
        first, second = (
            os.fsdecode(name) if isinstance(name, (str, bytes, os.PathLike)) else None
            for name in (error.filename, error.filename2)
        )
        return {"error": ["os", error.errno, error.strerror, first, None, second]}
    if isinstance(error, OSError) and _WITH_MESSAGE.get(kind.__name__) is kind:
        return {"error": ["message", kind.__name__, str(error)]}
    if isinstance(error, subprocess.TimeoutExpired):
        return {"error": ["timeout", str(error.cmd), error.timeout]}
    if kind.__module__.startswith("tensorflow.") and kind.__name__ in vars(sys.modules["tensorflow"].errors):
        return {"error": ["tensorflow", kind.__name__, str(error)]}
    return None


def is_absence(outcome: Outcome) -> bool:
    """Returns whether a query found no file, or an empty directory."""
    if "error" in outcome:
        return outcome["error"][1] in (errno.ENOENT, "NotFoundError")
    return outcome.get("value") in (False, [])


def replay(outcome: Outcome) -> Any:
    """Returns the value, or raises the error."""
    match outcome.get("error"):
        case ["os", *arguments]:
            raise OSError(*arguments)
        case ["message", name, message]:
            raise _WITH_MESSAGE[name](message)
        case ["timeout", command, seconds]:
            raise subprocess.TimeoutExpired(command, seconds)
        case ["tensorflow", name, message]:
            kinds = sys.modules["tensorflow"].errors.OpError.__subclasses__()
            raise next(kind for kind in kinds if kind.__name__ == name)(None, None, message)
    return outcome.get("value")
