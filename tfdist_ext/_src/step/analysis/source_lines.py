"""Relates the operations of a trace to the lines of the user's program."""

from __future__ import annotations

import functools
import inspect
import linecache
import os
import traceback
from collections.abc import Hashable, Iterable, Iterator
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, package

_KERAS, _TENSORFLOW, _PYTHON = (
    os.path.dirname(path) + os.sep for path in (keras.__file__, tf.__file__, os.__file__)
)
_KERAS_OPERATIONS = tuple(os.path.join(_KERAS, "src", name) for name in ("ops", "backend", "utils", "random"))
# Whether the batch size is static decides which of these the same line creates.
_SHAPE_OPERATIONS = frozenset(
    """BroadcastTo Cast Const EnsureShape ExpandDims Fill Identity OnesLike Pack Placeholder PlaceholderWithDefault
    Reshape Snapshot Squeeze StridedSlice Tile ZerosLike""".split()
)
# Up to this static size, `ones` and `zeros` are one constant instead of a `Fill` of a scalar.
_MAX_FOLDED = 1000
# These functions of TensorFlow compute the same with other operations if a size is static.
_SPECIALIZED = frozenset({"_irfft", "_raised_cosine_window", "_rfft", "eye", "pinv", "tensordot"})
_FILLS = {"OnesLike": 1, "ZerosLike": 0}


def functions_of(op: tf.Operation) -> list[tf.Graph]:
    """Returns the graphs of a call, a condition or a loop."""
    if not op.type.endswith(("If", "Case", "While", "Call")):
        return []
    attributes = [op.node_def.attr[name] for name in sorted(op.node_def.attr)]
    names = [function.name for a in attributes for function in (a.func, *a.list.func) if function.name]
    return [graph for name in names if (graph := compat.function_graph(op.graph, name)) is not None]


def with_inner(operations: Iterable[tf.Operation]) -> Iterator[tf.Operation]:
    """Yields operations, and those of their functions."""
    for op in operations:
        yield op
        for graph in functions_of(op):
            yield from with_inner(graph.get_operations())


def _is_of_user(filename: str) -> bool:
    is_standard = filename.startswith(_PYTHON) and "-packages" not in filename
    return not (is_standard or filename.startswith((_KERAS, _TENSORFLOW, package.ROOT)))


class Line(NamedTuple):
    """A line of the user's program."""

    filename: str
    number: int

    def __str__(self) -> str:
        return f"{self.filename}:{self.number}"

    @property
    def text(self) -> str:
        """Its code, or an empty string if the source is not available."""
        return linecache.getline(self.filename, self.number).partition("#")[0]


def line_of(op: tf.Operation) -> Line | None:
    """Returns the line that created an operation."""
    own = (frame for frame in reversed(op.traceback or ()) if _is_of_user(frame.filename))
    return next((Line(frame.filename, frame.lineno) for frame in own), None)


def code_of(function: Any) -> object:
    """Returns what identifies the code of a callable, even if the program wraps it anew for each call."""
    if isinstance(function, tf.types.experimental.PolymorphicFunction):
        function = function.python_function
    function = function.func if isinstance(function, functools.partial) else function
    return function.__code__ if inspect.isfunction(function) or inspect.ismethod(function) else type(function)


def current_line() -> Line | None:
    """Returns the line that this thread is running."""
    frames = traceback.walk_stack(inspect.currentframe())
    lines = (Line(frame.f_code.co_filename, number) for frame, number in frames)
    return next((line for line in lines if _is_of_user(line.filename)), None)


def place_of(op: tf.Operation) -> str:
    """Returns the user's line that created an operation, or else its name, which includes that of its layer."""
    place = line_of(op)
    return f"`{op.name}`" if place is None else f"at {place}"


def place_of_error(error: BaseException) -> str | None:
    """Returns the user's line that raised an error."""
    own = [frame for frame in traceback.extract_tb(error.__traceback__) if _is_of_user(frame.filename)]
    return f"{own[-1].filename}:{own[-1].lineno}" if own else None


def _scalar_of(op: tf.Operation, max_size: int) -> str | None:
    """Returns the only value of a scalar, a filled tensor or a constant of at most `max_size` elements."""
    # Gradients create such operations too, depending on what is static.
    if op.type in _FILLS and (line := line_of(op)) is not None and "_like" in line.text:
        return repr(op.outputs[0].dtype.as_numpy_dtype(_FILLS[op.type]))
    if op.type != "Const" or (op.outputs[0].shape.rank and op.outputs[0].shape.num_elements() > max_size):
        return None
    values = np.unique(tf.get_static_value(op.outputs[0]))
    return repr(values[0]) if len(values) == 1 else None


def _path(graph: tf.Graph, max_filled: int = 0) -> tuple[set[Hashable], set[Hashable]]:
    """Returns the floating-point operations and the floating-point scalars of each of the user's lines."""
    operations: set[Hashable] = set()
    scalars: set[Hashable] = set()
    for op in with_inner(graph.get_operations()):
        if not (op.outputs and op.outputs[0].dtype.is_floating):
            continue
        scalar = _scalar_of(op, max_filled)
        if op.type in _SHAPE_OPERATIONS and scalar is None:
            continue
        is_direct, kind = True, op.type
        for frame in reversed(op.traceback or ()):
            if _is_of_user(frame.filename):
                if scalar is None:
                    operations.add((frame.filename, frame.lineno, is_direct and kind))
                elif is_direct and kind == op.type:
                    scalars.add((frame.filename, frame.lineno, scalar))
                break
            if frame.name in _SPECIALIZED and frame.filename.startswith(_TENSORFLOW):
                kind = frame.name
            is_direct &= not frame.filename.startswith(_KERAS) or frame.filename.startswith(_KERAS_OPERATIONS)
    return operations, scalars


def takes_same_path(dynamic: tf.Graph, static: tf.Graph) -> bool:
    """Returns whether the user's code computes the same for an unknown and for a static batch size."""
    (operations, scalars), (static_operations, static_scalars) = _path(dynamic), _path(static, _MAX_FOLDED)
    return operations == static_operations and scalars <= static_scalars
