"""Postpones Python's signal handlers while the main thread changes state that other threads share.

A handler runs between any two instructions of the main thread and may raise, as that of SIGINT does. A signal mask
does not prevent this, because any other thread can receive the signal.
"""

from __future__ import annotations

# The wrappers in `signal` convert each result to an enum, which takes longer than a small collective.
import _signal  # type: ignore[import-not-found]
import ctypes
import itertools
import operator
import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from tfdist_ext._src.base import operating_system

_NUMBERS = tuple(map(int, signal.valid_signals()))
_handlers: dict[int, Callable[[int, FrameType | None], Any]] = {}
# `signal` also replaces the native handler and its flags, which `faulthandler`, `asyncio` or a C library may have set.
_sigaction = ctypes.PyDLL(None).sigaction if os.name == "posix" else lambda *_: 0
_actions = {number: (ctypes.c_uint64 * 32)() for number in _NUMBERS}  # Enough for a `struct sigaction`.
# The words that hold the handler, the mask and the flags, and their values after a plain `signal`.
_fields = operator.itemgetter(0, 1, 17)
_plain_fields: dict[int, tuple[int, ...]] = {}
# None while handlers may run.
_postponed: dict[int, FrameType | None] | None = None


def uninterrupted(function: Callable[..., None], *arguments: Any) -> None:
    """Calls a short function, and then the handlers of the signals that arrived meanwhile."""
    global _postponed
    if _postponed is not None or threading.get_ident() != threading.main_thread().ident:
        function(*arguments)
        return
    arrived: dict[int, FrameType | None] = {}
    try:
        _postponed = arrived
        for number in itertools.compress(_NUMBERS, map(callable, map(_signal.getsignal, _NUMBERS))):
            if (handler := _signal.getsignal(number)) is not _postpone:
                _handlers[number] = handler
                _sigaction(number, None, _actions[number])
                _set_handler(number, _postpone)
        function(*arguments)
    finally:
        _postponed = None
        try:
            _restore()
        finally:
            if arrived:
                _deliver(*arrived.items())


def _set_handler(number: int, handler: Callable[[int, FrameType | None], Any]) -> None:
    _signal.signal(number, handler)
    if number not in _plain_fields:
        _sigaction(number, None, plain := (ctypes.c_uint64 * 32)())
        _plain_fields[number] = _fields(plain)
    if _fields(_actions[number]) != _plain_fields[number]:
        _sigaction(number, _actions[number], None)


def _postpone(number: int, frame: FrameType | None) -> None:
    if _postponed is None:  # `_restore` has not finished, or was itself interrupted.
        _restore()
        _handlers[number](number, frame)
    else:
        _postponed[number] = frame


def _restore() -> None:
    global _postponed
    _postponed = None
    for number in tuple(_handlers):
        if _signal.getsignal(number) is _postpone:
            _set_handler(number, _handlers[number])


def _deliver(first: tuple[int, FrameType | None], *others: tuple[int, FrameType | None]) -> None:
    try:
        _handlers[first[0]](*first)
    finally:
        if others:
            _deliver(*others)


operating_system.after_fork(_restore)
