"""Intercepts the Python functions of TensorFlow's operations for the duration of a trace."""

from __future__ import annotations

import collections
import contextlib
import functools
import inspect
import re
import threading
import traceback
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Any, TypeAlias

import keras
import tensorflow as tf
from tensorflow.python.autograph.impl.api import autograph_artifact
from tensorflow.python.eager import context
from tensorflow.python.framework import op_callbacks, ops, random_seed
from tensorflow.python.ops import (
    control_flow_v2_func_graphs,
    gen_array_ops,
    gen_dataset_ops,
    gen_linalg_ops,
    gen_logging_ops,
    gen_lookup_ops,
    gen_math_ops,
    gen_nn_ops,
    gen_ragged_conversion_ops,
    gen_random_ops,
    gen_resource_variable_ops,
    gen_state_ops,
    gen_stateful_random_ops,
    gen_stateless_random_ops,
    gen_stateless_random_ops_v2,
    gradients_util,
    script_ops,
)
from tensorflow.python.ops.parallel_for import control_flow_ops as parallel_for

# Receives the name of the operation, its function and its arguments by name, and returns its result.
Interceptor: TypeAlias = Callable[[str, Callable[..., Any], dict[str, Any]], Any]

_MODULES = (
    gen_array_ops,
    gen_dataset_ops,
    gen_linalg_ops,
    gen_logging_ops,
    gen_lookup_ops,
    gen_math_ops,
    gen_nn_ops,
    gen_ragged_conversion_ops,
    gen_random_ops,
    gen_resource_variable_ops,
    gen_stateful_random_ops,
    gen_stateless_random_ops,
    gen_stateless_random_ops_v2,
    gen_state_ops,
    script_ops,
    gradients_util,
    parallel_for,
    random_seed,
    ops._EagerTensorBase,
    tf.random.Generator,
    tf.GradientTape,
    tf.autodiff.ForwardAccumulator,
    keras.layers.BatchNormalization,
    # These export some of the functions as they are.
    tf,
    tf.math,
    tf.nn,
)
RANDOM_FUNCTIONS = tuple(
    name
    for module in (gen_random_ops, gen_stateless_random_ops, gen_stateless_random_ops_v2)
    for name in vars(module)
    if re.search("random_|_normal|multinomial|shuffle", name)
    and not re.search("_get_|_grad|_fallback|^_", name)
)
PYTHON_FUNCTIONS = ("py_func_common", "_internal_py_func")
OPERATION_SEEDS = "get_seed"
GENERATOR_COUNTER = "_prepare_key_counter"
BATCH_MOMENTS = "_moments"
FORWARD_WATCH = "_watch"
GRAPH_GRADIENTS = "_GradientsHelper"
ANONYMOUS_NAME = context.anonymous_name()
tensor_id = ops.tensor_id

_lock = threading.Lock()
_users: collections.Counter[str] = collections.Counter()
_originals: dict[str, tuple[Callable[..., Any], list[Any]]] = {}


class _Interceptors(threading.local):
    def __init__(self) -> None:
        self.by_name: dict[str, tuple[Interceptor, ...]] = {}


_interceptors = _Interceptors()


@functools.cache
def _parameters(function: Callable[..., Any]) -> list[str]:
    return list(inspect.signature(function).parameters)


def _wrapped(name: str, original: Callable[..., Any]) -> Callable[..., Any]:
    parameters = _parameters(original)

    @autograph_artifact
    @functools.wraps(original)
    def operation(*args: Any, **kwargs: Any) -> Any:
        if not (interceptors := _interceptors.by_name.get(name)):
            return original(*args, **kwargs)
        return intercept(interceptors, dict(zip(parameters, args, strict=False), **kwargs))

    def intercept(interceptors: Sequence[Interceptor], arguments: dict[str, Any]) -> Any:
        *outer, inner = interceptors
        return inner(name, (lambda **given: intercept(outer, given)) if outer else original, arguments)

    return operation


@contextlib.contextmanager
def intercepting_operations(
    names: Iterable[str], interceptor: Interceptor, is_last: bool = False
) -> Iterator[None]:
    """Passes this thread's calls of some operations to an interceptor, ahead of earlier ones unless `is_last`."""
    names, outer = tuple(names), _interceptors.by_name
    with _lock:
        for name in names:
            if not _users[name]:
                original = next(vars(module)[name] for module in _MODULES if name in vars(module))
                owners = [module for module in _MODULES if getattr(module, name, None) is original]
                _originals[name], wrapped = (original, owners), _wrapped(name, original)
                for owner in owners:
                    setattr(owner, name, wrapped)
            _users[name] += 1
    earlier = {name: [other for other in outer.get(name, ()) if other is not interceptor] for name in names}
    _interceptors.by_name = outer | {
        name: (interceptor, *others) if is_last else (*others, interceptor)
        for name, others in earlier.items()
    }
    try:
        yield
    finally:
        _interceptors.by_name = outer
        with _lock:
            for name in names:
                _users[name] -= 1
                if not _users[name]:
                    original, owners = _originals.pop(name)
                    for owner in owners:
                        setattr(owner, name, original)


def generators_without_replicas() -> contextlib.AbstractContextManager[None]:
    """Returns a context in which a `tf.random.Generator` does not mix the number of the replica into its key."""
    return intercepting_operations(["_preprocess_key"], lambda name, original, arguments: arguments["key"])


@contextlib.contextmanager
def watching_eager_operations(note: Callable[[Any, Sequence[Any], Sequence[Any]], None]) -> Iterator[None]:
    """Calls a function with the type, inputs and outputs of each operation that this thread executes eagerly.

    For a call of a `tf.function`, it gets the graph instead of a type.
    """

    def callback(
        kind: str,
        inputs: Sequence[Any],
        _: Any,
        outputs: Sequence[Any],
        op_name: str | None = None,
        graph: tf.Graph | None = None,
    ) -> None:
        if graph is not None:
            return
        name = tf.compat.as_str(kind)
        frames = traceback.walk_stack(inspect.currentframe()) if name.startswith("__") else ()
        callers = (frame.f_locals.get("self") for frame, _ in frames if frame.f_code.co_name == "call_flat")
        note(getattr(next(callers, None), "graph", None) or name, inputs, outputs)

    def copy(_: str, original: Callable[..., Any], arguments: dict[str, Any]) -> Any:
        result = original(**arguments)
        note("Identity", [arguments["self"]], [result])
        return result

    op_callbacks.add_op_callback(callback)
    try:
        # An eager `tf.identity` copies its input without running an operation.
        with intercepting_operations(["_copy"], copy):
            yield
    finally:
        op_callbacks.remove_op_callback(callback)


@contextlib.contextmanager
def watching_new_operations(kinds: Container[str], note: Callable[[tf.Operation], None]) -> Iterator[None]:
    """Calls a function with each operation of some types that this thread adds to a graph, also within branches."""

    def callback(kind: str, *_: Any, op_name: str | None = None, graph: tf.Graph | None = None) -> None:
        if graph is not None and kind in kinds:
            note(graph.get_operation_by_name(op_name))

    op_callbacks.add_op_callback(callback)
    try:
        yield
    finally:
        op_callbacks.remove_op_callback(callback)


def is_branch(graph: tf.Graph) -> bool:
    """Returns whether a graph is a branch of `tf.cond` or `tf.switch_case`."""
    return isinstance(graph, control_flow_v2_func_graphs.CondBranchFuncGraph)


def is_control_flow(graph: tf.Graph) -> bool:
    """Returns whether a graph is a branch, or the condition or the body of a loop."""
    return bool(graph.is_control_flow_graph)


def local_update(merge_fn: Callable[..., Any]) -> Callable[..., Any] | None:
    """Returns the write to this replica's copy if `merge_fn` would aggregate a write to a mirrored variable."""
    if not getattr(merge_fn, "__qualname__", "").startswith("_on_write_update_replica."):
        return None
    found = inspect.getclosurevars(merge_fn).nonlocals
    variable, is_compiled = found["var"], tf.__internal__.get_enclosing_xla_context() is not None
    # In a TPU's program, the distributed variable stands for each core's own copy.
    is_replicated = is_compiled and isinstance(variable.distribute_strategy, tf.distribute.TPUStrategy)
    return functools.partial(
        found["update_fn"], variable if is_replicated else variable._get_on_device_or_primary()
    )


def optimize_briefly(call: tf.Operation) -> None:
    """Limits Grappler to one round of its cheap passes for the function that an operation calls."""
    config = tf.compat.v1.ConfigProto.FromString(call.get_attr("config_proto"))
    options = config.graph_options.rewrite_options
    options.optimizers[:] = ["pruning", "common_subgraph_elimination", "constfold", "dependency"]
    options.meta_optimizer_iterations = options.ONE
    options.disable_tfg_optimizer = True
    call._set_attr("config_proto", tf.compat.v1.AttrValue(s=config.SerializeToString()))
