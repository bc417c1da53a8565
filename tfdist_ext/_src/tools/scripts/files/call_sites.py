"""Determines from the stack who makes a call, and identifies the same call on different workers."""

from __future__ import annotations

import enum
import functools
import os
import sys
import sysconfig
import zlib
from collections.abc import Iterable, Iterator
from types import FrameType, ModuleType
from typing import NamedTuple

from tfdist_ext._src.base import package


class _Code(enum.Enum):
    USER = enum.auto()
    STANDARD = enum.auto()
    LOGGING = enum.auto()
    LIBRARY = enum.auto()
    FRAMEWORK = enum.auto()
    PACKAGE = enum.auto()
    UNMANAGED = enum.auto()
    TRANSPARENT = enum.auto()
    CALLBACKS = enum.auto()
    TOP = enum.auto()


# The longest prefix of a module's name counts.
_MODULES = {
    name: kind
    for kind, names in {
        _Code.PACKAGE: "tfdist_ext",
        # These act for the script.
        _Code.TRANSPARENT: """tfdist_ext._src.tools.scripts.files tfdist_ext._src.synchronous.saving
            tfdist_ext._src.checkpoint.export tfdist_ext._src.synchronous.staged_files
            tfdist_ext._src.cluster.host.downloads tfdist_ext._src.base.after_import tfdist_ext._src.base.compat
            tfdist_ext._src.base.process_exit""",
        _Code.CALLBACKS: "tfdist_ext._src.step.loop.callbacks tfdist_ext._src.synchronous.callback_writers",
        _Code.TOP: "tfdist_ext._src.tools.scripts.source tfdist_ext._src.tools.scripts.turns multiprocessing.process",
        _Code.FRAMEWORK: "keras tensorflow",
        # A handler belongs to the script, even if this package logs.
        _Code.LOGGING: "logging",
        # Caches, descriptions of the host, and files through which a process talks to its own helpers.
        _Code.UNMANAGED: """tensorflow_datasets huggingface_hub kagglehub datasets.builder datasets.load numba
            datasets.arrow_dataset matplotlib.font_manager matplotlib.texmanager linecache inspect platform uuid
            ctypes.util importlib.metadata psutil coverage multiprocessing.util multiprocessing.heap absl.logging
            multiprocessing.connection joblib._memmapping_reducer joblib.externals.loky.backend ray pyspark
            wandb mlflow clearml comet_ml neptune aim""",
    }.items()
    for name in names.split()
}
_STANDARD = sysconfig.get_path("stdlib") + os.sep


class Site(NamedTuple):
    """Where the script, or a library on its behalf, makes a call.

    Attributes:
        digest: The same on all workers that reach the call through the same lines.
        file: The file of the innermost frame of the user's code, or else of the caller.
        line: The line in it.
        is_direct: Whether only the standard library is between the user's code and the call.
        is_in_callback: Whether a Keras callback is running.
        is_in_framework: Whether the stack passes through Keras, TensorFlow or this package.
        is_in_graph: Whether TensorFlow has called Python from a graph, such as that of an input pipeline.
    """

    digest: int
    file: str
    line: int
    is_direct: bool
    is_in_callback: bool
    is_in_framework: bool
    is_in_graph: bool

    def __str__(self) -> str:
        return f"{self.file}, line {self.line}"


def find(caller: FrameType, *, includes_unmanaged: bool = False) -> Site | None:
    """Returns the site of a call, or None if this package or a library makes it for its own purposes."""
    frame: FrameType | None = caller
    steps: list[int] = []
    user, kind = None, _Code.TOP
    is_direct, is_for_script, is_in_framework = True, False, False
    while frame is not None:
        kind, number = _kind_of(frame.f_globals.get("__name__"), frame.f_code.co_filename)
        if kind is _Code.STANDARD:
            if not steps and frame.f_code.co_name == "get_data":
                return None  # An import reads bytecode, which it may replace unobserved.
            steps.append(number)  # Without the line, because hosts may have other patch releases of Python.
        elif kind is _Code.USER:
            steps += number, frame.f_lineno or 0
            user, is_for_script = user or frame, True
        elif kind is _Code.TOP or kind is _Code.CALLBACKS:
            break
        elif kind is _Code.LOGGING:
            is_for_script = True
        elif kind is not _Code.TRANSPARENT:
            is_exempt = kind is _Code.PACKAGE or (kind is _Code.UNMANAGED and not includes_unmanaged)
            if is_exempt and not is_for_script:
                return None
            if kind is not _Code.PACKAGE:
                steps += number, frame.f_lineno or 0
            is_direct &= user is not None
            is_in_framework |= kind is _Code.PACKAGE or kind is _Code.FRAMEWORK
        frame = frame.f_back
    user = user or caller
    return Site(
        hash(tuple(steps)),
        user.f_code.co_filename,
        user.f_lineno,
        is_direct,
        kind is _Code.CALLBACKS,
        is_in_framework,
        kind is _Code.FRAMEWORK,
    )


def line_in(frames: Iterable[tuple[FrameType, int]]) -> str:
    """Returns the first line of the user's code in a stack that starts with its innermost frame, or ""."""
    for frame, line in frames:
        kind, _ = _kind_of(frame.f_globals.get("__name__"), frame.f_code.co_filename)
        if kind is _Code.USER and not frame.f_code.co_filename.startswith(package.ROOT):
            return f"{frame.f_code.co_filename}, line {line}"
    return ""


def user_files() -> Iterator[str]:
    """Yields the files of the script and of the user's modules that it has imported."""
    for name, module in list(sys.modules.items()):
        # Ordinary attribute access would load a lazy module.
        names = object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}
        # The launcher's module has the name of a main program.
        if isinstance(file := names.get("__file__"), str) and not file.startswith(package.ROOT):
            if file.endswith(".py") and _kind_of(name, file)[0] is _Code.USER:
                yield file


@functools.lru_cache(maxsize=1 << 14)
def _kind_of(module: str | None, file: str) -> tuple[_Code, int]:
    name = str(module)
    number = zlib.crc32(name.encode(errors="replace"))
    is_installed = "site-packages" in file or "dist-packages" in file
    is_standard = not is_installed and file.startswith((_STANDARD, "<frozen"))
    if name.startswith("keras.") and name.endswith(".callback_list"):
        return _Code.CALLBACKS, number
    while name and name not in _MODULES:
        name = name.rpartition(".")[0]
    # The user may have a module with the name of a library.
    if name and (is_installed or is_standard or _MODULES[name] is not _Code.UNMANAGED):
        return _MODULES[name], number
    return _Code.LIBRARY if is_installed else _Code.STANDARD if is_standard else _Code.USER, number
