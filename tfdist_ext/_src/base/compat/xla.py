"""Private names of TensorFlow and Keras that control XLA compilation."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
from collections.abc import Callable
from typing import TypeVar

import keras
import tensorflow as tf
from tensorflow.core.framework import attr_value_pb2
from tensorflow.python.framework import kernels

from tfdist_ext._src.base.compat.keras_optimizers import replaced

_Result = TypeVar("_Result")


def without_strategy(model: keras.Model, function: Callable[[], _Result]) -> _Result:
    """Calls a function while neither the model nor the thread has a strategy."""
    with replaced(model, _distribute_strategy=None), concurrent.futures.ThreadPoolExecutor(1) as executor:
        return executor.submit(function).result()


def hiding_jit_compile(model: keras.Model) -> contextlib.AbstractContextManager[None]:
    """Keeps Keras from compiling a whole step, which may include collectives."""
    return replaced(model, _jit_compile=False)


def mark_for_xla(op: tf.Operation) -> None:
    """Lets auto-clustering compile an operation if it can."""
    op._set_attr("_XlaCompile", attr_value_pb2.AttrValue(b=True))


@functools.cache
def has_xla_for_cpus() -> bool:
    """Returns False for `tensorflow-tpu`, which is linked without XLA's CPU backend."""
    # A trial compilation would start the TPU's driver.
    return not kernels.get_registered_kernels_for_op("_ConfigureDistributedTPU").kernel


@functools.cache
def _compilable_types() -> frozenset[str]:
    # XLA registers its kernels when it is first used, even if it then finds no backend.
    with tf.init_scope(), contextlib.suppress(tf.errors.NotFoundError):
        tf.function(lambda x: x + x, jit_compile=True, autograph=False)(tf.constant(0.0))
    known = {k.op for k in kernels.get_all_registered_kernels().kernel if k.device_type == "XLA_CPU_JIT"}
    # XLA's own collectives have no deadline, and are not ordered with the others.
    return frozenset(kind for kind in known if not kind.startswith("Collective"))


def operations_without_xla_kernel(graph: tf.Graph) -> list[str]:
    """Returns the operation types of a graph and its functions that XLA does not support."""
    definition = graph.as_graph_def()
    nodes = [
        *definition.node,
        *(node for function in definition.library.function for node in function.node_def),
    ]
    found = {node.op for node in nodes} - _compilable_types() - {"Placeholder"}
    has_growing_lists = any(node.op in ("EmptyTensorList", "TensorListResize") for node in nodes)
    loops = [op for op in graph.get_operations() if op.type in ("While", "StatelessWhile")]
    if has_growing_lists and any(tf.get_static_value(loop.inputs[1]) == -1 for loop in loops):
        found.add("a loop without `maximum_iterations`")
    return sorted(found | {"string inputs" for tensor in graph.inputs if tensor.dtype == tf.string})


def is_compiling() -> bool:
    """Returns whether XLA will compile the function that is being traced."""
    return tf.__internal__.get_enclosing_xla_context() is not None
