"""Prints an uncaught exception without the frames of this package, as Keras does with its own.

Only the printed text changes, and `keras.config.disable_traceback_filtering()` restores it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import itertools
import os
import re
import sys
from collections.abc import Callable, Iterator
from types import TracebackType

import keras
import tensorflow as tf

from tfdist_ext._src.base import errors, package, process_exit

_TENSORFLOW = (os.path.dirname(tf.__file__) + os.sep, contextlib.__file__)
_KERAS = os.path.dirname(keras.__file__) + os.sep
_FRAME = re.compile(
    r'^( +)File "(?P<path>.*)", line \d+, in .*\n(?P<source>(?:\1 +.*\n| *[~^]+\n)*)', re.MULTILINE
)
_FURTHER_ERRORS = re.compile(r"^(?: +\(1\) [A-Z_]+: |0 successful operations\.)(?s:.*)", re.MULTILINE)
_NODE_DETAILS = re.compile(
    r"^(?:\t \[\[.*|=== Source Location Trace: === *(?:\n\S+:\d+)*|Additional GRPC error.*\n.*"
    r"|\d+ root error\(s\) found\.|Detected at node .*\n<stack traces unavailable>| *)\n",
    re.MULTILINE,
)
_DEFINITION = re.compile(r"^Detected at node .*\n(?:  File .*\n)*", re.MULTILINE)
# A line that raises on purpose, or passes a call on to Keras, which has removed its own frames.
_DELIBERATE = re.compile(r"^raise\b|\b(?:original|function|_inner\.\w+)\(")
_HINT = "  [Frames of tfdist_ext are hidden; `keras.config.disable_traceback_filtering()` shows them]\n"


@dataclasses.dataclass(frozen=True)
class _Frame:
    text: str
    path: str
    source: str

    @property
    def is_ours(self) -> bool:
        return self.path.startswith(package.ROOT)

    @property
    def is_users(self) -> bool:
        return not self.path.startswith((package.ROOT, _KERAS, *_TENSORFLOW))


def shorten_tracebacks() -> None:
    """Installs the exception hook, unless the program has set one."""
    process_exit.format_errors(_short_text)


def _short_text(error: BaseException, traceback: TracebackType | None) -> str | None:
    """Returns what to print, or None if that is what Python prints."""
    if not keras.config.is_traceback_filtering_enabled():
        return None
    has_state_error = isinstance(error, errors.TfdistError)
    earlier = error.__cause__ or error.__context__
    # TensorFlow wraps an error that crosses a graph, and the strategy raises the original again.
    if has_state_error and isinstance(earlier, tf.errors.OpError | errors.TfdistError):
        error.__cause__ = None
    with contextlib.redirect_stderr(io.StringIO()) as printed:
        sys.__excepthook__(type(error), error, traceback)
    text = printed.getvalue()
    if isinstance(error, tf.errors.OpError):
        before, message, after = text.rpartition(str(error))
        short = _filtered(before, _explained) + _graph_message(message + after) if message else text
    else:
        is_explained = has_state_error or not isinstance(error, Exception)
        short = _filtered(text, _explained if is_explained else _unexplained)
    return None if short == text else short


def _graph_message(message: str) -> str:
    """Returns the message of an error in a graph with the user's frames only, and with the cause last."""
    text = _NODE_DETAILS.sub("", _FURTHER_ERRORS.sub("", message))
    for repeated in list(_DEFINITION.finditer(text))[:0:-1]:
        text = text[: repeated.start()] + text[repeated.end() :]
    return _filtered(text, lambda frames: [f.text for f in frames if f.is_users or f is frames[-1]])


def _filtered(text: str, choose: Callable[[list[_Frame]], list[str]]) -> str:
    """Replaces each stack in a text with the parts that `choose` returns for it."""
    parts: list[str] = []
    frames: list[_Frame] = []
    end = 0
    for found in _FRAME.finditer(text):
        if found.start() > end:
            parts += [*(choose(frames) if frames else ()), text[end : found.start()]]
            frames = []
        frames.append(_Frame(found[0], found["path"], found["source"].strip()))
        end = found.end()
    return "".join([*parts, *(choose(frames) if frames else ()), text[end:]])


def _explained(frames: list[_Frame]) -> list[str]:
    """Chooses the frames for an error whose message says all there is to know about its origin."""
    return [frame.text for frame in _without_package(frames, keeps_callees=False)]


def _unexplained(frames: list[_Frame]) -> list[str]:
    """Chooses the frames for any other error. If it may be a bug of this package, its origin stays visible."""
    inner = list(itertools.takewhile(lambda frame: not frame.is_users, reversed(frames)))
    origin = next((frame for frame in inner if frame.is_ours), None)
    kept = list(_without_package(frames, keeps_callees=True))
    if origin is None or _DELIBERATE.search(origin.source) or _is_in_keras(inner[0]):
        return [frame.text for frame in kept]
    return [
        _HINT + frame.text if frame is origin else frame.text
        for frame in frames
        if frame is origin or any(frame is one for one in kept)
    ]


def _is_in_keras(frame: _Frame) -> bool:
    return frame.path.startswith(_KERAS)


def _without_package(frames: list[_Frame], keeps_callees: bool) -> Iterator[_Frame]:
    """Yields all frames but those of this package, and those of TensorFlow that it calls."""
    last = max((index for index, frame in enumerate(frames) if frame.is_ours), default=-1)
    is_within = False
    for index, frame in enumerate(frames):
        is_within = frame.is_ours or (is_within and not frame.is_users)
        if not is_within or _is_in_keras(frame) or (keeps_callees and index > last):
            yield frame
