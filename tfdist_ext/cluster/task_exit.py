"""Gives a task the exit code that `outcome` expects, and tells exit handlers which code that is."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import gc
import inspect
import os
import sys
from types import TracebackType
from typing import Any, NoReturn

from tfdist_ext import errors
from tfdist_ext.cluster import environment, outcome
from tfdist_ext.cluster.reachability import to_standard_error

_LOST_PEER_ERRORS = (errors.PeerLostError, errors.ParameterServerLostError, errors.WorkersLostError)
_INTERRUPTED = 130

_requested: int | None = None


@functools.cache
def watch() -> None:
    """Makes uncaught errors about other tasks end this process with their own exit codes, and enables `code`.

    Call it after other exception hooks have been installed.
    """
    record_code()
    show = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
        show(kind, error, traceback)
        if (status := code_of(error)) not in (1, _INTERRUPTED) and not _is_interactive():
            raise SystemExit(status)

    sys.excepthook = hook


@functools.cache
def record_code() -> None:
    """Enables `code` for `SystemExit`.

    Python does not tell exit handlers the exit code. It reads `SystemExit.code` just before it runs them, and that
    read, the only one without a calling frame, is observed here. Programs see no difference.
    """
    original = vars(SystemExit)["code"]

    def get(error: SystemExit) -> Any:
        global _requested
        value = original.__get__(error)
        if (frame := inspect.currentframe()) is not None and frame.f_back is None:
            _requested = value % 256 if isinstance(value, int) else int(value is not None)
        return value

    gc.get_referents(vars(SystemExit))[0]["code"] = property(get, original.__set__, original.__delete__)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(SystemExit))
    if sys.version_info < (3, 12):
        leave = sys.exit

        @functools.wraps(leave)
        def leave_with_instance(*status: Any) -> NoReturn:
            try:
                leave(*status)
            except SystemExit:  # Python 3.11 creates the instance only for a handler.
                raise

        sys.exit = leave_with_instance
        # Modules that have run `from sys import exit`.
        for names in gc.get_referrers(leave):
            if isinstance(names, dict) and "__spec__" in names:
                names.update({name: leave_with_instance for name, value in names.items() if value is leave})


def code() -> int:
    """Returns the exit code that this process is about to have. For exit handlers, after `watch` or `record_code`."""
    if _requested is not None:
        return _requested
    error = None if _is_interactive() else vars(sys).get("last_value")
    return 0 if error is None else code_of(error)


def code_of(error: BaseException) -> int:
    """Returns the exit code for an uncaught exception."""
    if isinstance(error, _LOST_PEER_ERRORS):
        return _lost_peer_code()
    if isinstance(error, errors.StartupTimeoutError):
        return outcome.PEER_NEVER_STARTED
    return _INTERRUPTED if isinstance(error, KeyboardInterrupt) else 1


def exit_for_lost_peer(peer: str) -> NoReturn:
    """Ends this process at once, so that it restarts together with a lost peer."""
    status = _lost_peer_code()
    to_standard_error(
        f"{peer} failed before the end of its program. Exiting with code {status}, so that all workers restart from "
        "the last checkpoint."
    )
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(status)


def _lost_peer_code() -> int:
    return outcome.PEER_LOST if environment.free_restarts() < outcome.MAX_FREE_RESTARTS else 1


def _is_interactive() -> bool:
    return bool(sys.flags.inspect) or "ps1" in vars(sys)
