"""Private names with which a step that is traced on the chief is placed and compiled for its workers."""

from __future__ import annotations

import collections
import contextlib
import importlib
import sys
import threading
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import tensorflow as tf
from tensorflow.core.framework import attr_value_pb2
from tensorflow.python.ops import control_flow_ops, control_flow_util_v2

_lock = threading.Lock()
# For each function that is replaced now, the original and the threads that get the replacement.
_replaced: dict[tuple[types.ModuleType, str], tuple[Callable[..., Any], collections.Counter[int]]] = {}


@contextlib.contextmanager
def _in_this_thread(module: types.ModuleType, name: str, replacement: Callable[..., Any]) -> Iterator[None]:
    """Replaces a function for the current thread. All threads that do so at once pass equivalent replacements."""
    thread = threading.get_ident()
    with _lock:
        if (module, name) not in _replaced:
            _replaced[module, name] = getattr(module, name), collections.Counter()
        original, threads = _replaced[module, name]
        threads[thread] += 1

        def call(*args: Any, **kwargs: Any) -> Any:
            return (replacement if threads[threading.get_ident()] else original)(*args, **kwargs)

        setattr(module, name, call)
    try:
        yield
    finally:
        with _lock:
            threads[thread] -= 1
            if not threads.total():
                setattr(module, name, _replaced.pop((module, name))[0])


def set_device(op: tf.Operation, device: str) -> None:
    """Requests a device for an existing operation."""
    op._set_device_from_string(device)


def copy_into_function(op: tf.Operation, inputs: Sequence[tf.Tensor]) -> tf.Operation:
    """Adds an operation like one of another graph to the current graph, without its device and control inputs."""
    graph = tf.compat.v1.get_default_graph()
    attributes = {name: value for name, value in op.node_def.attr.items() if name != "_class"}
    for value in attributes.values():
        for called in (value.func, *value.list.func):
            if called.name and (function := op.graph._get_function(called.name)) is not None:
                graph._add_function_recursive(function)
    copy = graph._create_op_internal(op.type, list(inputs), attrs=attributes, name=op.name)
    for output, original in zip(copy.outputs, op.outputs, strict=True):
        output.set_shape(original.shape)
    return copy


class _CompilableContext(control_flow_ops.ControlFlowContext):
    """Counts as XLA for loops, branches and gradients, but not for `is_compiling`, and leaves no mark on operations."""

    def IsXLAContext(self) -> bool:
        return True

    def AddOp(self, op: tf.Operation) -> None:
        op._set_control_flow_context(None)

    def AddValue(self, value: tf.Tensor) -> tf.Tensor:
        return value

    def RequiresUniqueFunctionRetracing(self) -> bool:
        return False

    def to_control_flow_context_def(self, context_def: object, export_scope: object = None) -> None:
        raise NotImplementedError


@contextlib.contextmanager
def compilable_control_flow() -> Iterator[None]:
    """Traces loops and branches, with their gradients, in a form that runs both with XLA and without."""

    def set_lowering(op: tf.Operation, lower_using_switch_merge: bool | None = None) -> None:
        lowers = attr_value_pb2.AttrValue(b=lower_using_switch_merge is not False)
        op._set_attr("_lower_using_switch_merge", lowers)

    context = _CompilableContext()
    context.Enter()
    try:
        with _in_this_thread(control_flow_util_v2, "maybe_set_lowering_attr", set_lowering):
            yield
    finally:
        context.Exit()


def asks_for_xla(function: object) -> bool:
    """Returns whether a callable is a `tf.function` with `jit_compile=True`."""
    return isinstance(function, tf.types.experimental.PolymorphicFunction) and bool(function._jit_compile)


@contextlib.contextmanager
def avoiding_gpu_only_operations() -> Iterator[None]:
    """Makes Keras' layers use operations that CPUs have too, although some task of the cluster has a GPU."""
    # In Keras 3.15, the package's attribute `rnn` is a function.
    rnn = importlib.import_module("keras.src.backend.tensorflow.rnn")
    with contextlib.ExitStack() as stack:
        stack.enter_context(_in_this_thread(rnn, "_is_gpu_available", lambda: False))
        for name in ("nn", "ops.nn"):  # Releases differ.
            module = sys.modules.get(f"keras.src.backend.tensorflow.{name}")
            if module is not None and "_cpu_only" in vars(module):
                stack.enter_context(_in_this_thread(module, "_cpu_only", lambda: True))
        yield
