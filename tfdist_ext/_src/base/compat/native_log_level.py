"""Changes the log level of TensorFlow's C++ runtime, which reads its environment variable only once."""

from __future__ import annotations

import contextlib
import functools
import pathlib
import re
from collections.abc import Callable, Iterator

import tensorflow as tf

from tfdist_ext._src.base.compat import c_api

_ERROR = 2


@functools.cache
def _accessors() -> tuple[Callable[[], int], Callable[[int], object]]:
    """Returns Abseil's `MinLogLevel` and `SetMinLogLevel`, or functions without effect if this build hides them."""
    try:
        options = pathlib.Path(tf.sysconfig.get_include(), "absl/base/options.h").read_text(encoding="utf-8")
        (release,) = re.findall(r"(?m)^#define ABSL_OPTION_INLINE_NAMESPACE_NAME (\w+)", options)
        library, prefix = c_api.open_library(), f"_ZN4absl{len(release)}{release}"
        return library[f"{prefix}11MinLogLevelEv"], library[
            f"{prefix}14SetMinLogLevelENS0_18LogSeverityAtLeastE"
        ]
    except (OSError, ValueError, AttributeError):
        return lambda: _ERROR, lambda level: None


@contextlib.contextmanager
def logging_native_errors_only() -> Iterator[None]:
    """Hides the runtime's notices and warnings during a block."""
    get, set_level = _accessors()
    with contextlib.ExitStack() as stack:
        if (before := get()) < _ERROR:
            stack.callback(set_level, before)
            set_level(_ERROR)
        yield
