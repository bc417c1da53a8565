"""Identifies the code that calls one of TensorFlow's samplers."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import NamedTuple

import keras
import tensorflow as tf
from tensorflow.python.framework import config, tensor_util

from tfdist_ext._src.base.compat.graphs import OPERATION_MODULES

_FORWARDING = (*OPERATION_MODULES, "keras.src.random.")
is_op_determinism_enabled = config.is_op_determinism_enabled


def timestamp() -> tf.Tensor:
    """Returns `tf.timestamp()`, or 0 with deterministic operations, under which TensorFlow refuses to run that."""
    return tf.zeros([], tf.float64) if is_op_determinism_enabled() else tf.timestamp()


class DrawingLine(NamedTuple):
    """A source line that calls `keras.random` or `tf.random`."""

    code: CodeType
    number: int
    module: str

    @property
    def is_of_keras_layer(self) -> bool:
        """Whether it belongs to one of Keras' own layers."""
        return self.module.startswith("keras.src.layers.")

    @property
    def is_of_initializer(self) -> bool:
        """Whether it belongs to one of Keras' own initializers."""
        return self.module.startswith("keras.src.initializers.")


def _frames() -> Iterator[tuple[FrameType, str]]:
    frame = inspect.currentframe()
    while frame is not None:
        yield frame, frame.f_globals.get("__name__", "")
        frame = frame.f_back


def drawing_line() -> DrawingLine:
    """Returns the line whose draw is being intercepted."""
    frame, module = next(pair for pair in _frames() if not pair[1].startswith((*_FORWARDING, "tfdist_ext.")))
    return DrawingLine(frame.f_code, frame.f_lineno, module)


def calling_layer() -> keras.Layer | None:
    """Returns the innermost layer that this thread is calling."""
    for frame, module in _frames():
        if module == keras.Layer.__module__ and frame.f_code.co_name == "__call__":
            return frame.f_locals["self"]
    return None


def drawing_place() -> str:
    """Names the draw that is being intercepted, by the class of a Keras layer or else by its source line."""
    line, layer = drawing_line(), calling_layer()
    if layer is not None and line.is_of_keras_layer:
        return f"`{type(layer).__name__}`"
    return f"{line.code.co_filename}:{line.number}"


def is_initializing() -> bool:
    """Returns whether the intercepted call is Keras' or TensorFlow's own, or is made while a layer is built."""
    forwarding = ("tensorflow.python.autograph.", "tfdist_ext.")
    caller = next(module for _, module in _frames() if not module.startswith(forwarding))
    return caller.startswith(("keras.", "tensorflow.")) or any(
        frame.f_code.co_name in ("build_wrapper", "_maybe_build") and module == keras.Layer.__module__
        for frame, module in _frames()
    )


def is_tracing_for_elements() -> bool:
    """Returns whether this thread is in a function that `tf.vectorized_map` or a dataset applies to each element."""
    owners = ("tensorflow.python.ops.parallel_for.", "tensorflow.python.data.")
    return any(module.startswith(owners) for _, module in _frames())


def static_shape_in(shape: tf.Tensor) -> tf.TensorShape:
    """Returns what is known about the entries of a shape tensor."""
    return tensor_util.constant_value_as_shape(shape)
