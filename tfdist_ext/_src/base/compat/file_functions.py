"""The private places through which TensorFlow's Python API writes files."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from tensorflow.python.checkpoint import functional_saver
from tensorflow.python.lib.io import file_io
from tensorflow.python.ops import gen_io_ops, gen_summary_ops

from tfdist_ext._src.base.compat import patches

CheckpointSaver: Any = functional_saver.MultiDeviceSaver
# `import tensorflow.summary` creates a second public module, so the operations behind both are replaced.
file_operations: Any = gen_io_ops
summary_operations: Any = gen_summary_ops


def wrap_gfile(wrappers: Mapping[str, Callable[[Any], Any]]) -> None:
    """Wraps the native functions behind `tf.io.gfile`, by name."""

    class _Functions:
        pass

    patches.check(file_io, "_pywrap_file_io")
    native, functions = vars(file_io._pywrap_file_io), _Functions()
    vars(functions).update(native, **{name: wrap(native[name]) for name, wrap in wrappers.items()})
    patches.assign(file_io, "_pywrap_file_io", functions)
