"""What does a traced function consist of, and what is decided while it is traced?"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from types import ModuleType
from typing import Any, TypeVar

import numpy as np
import tensorflow as tf
from tensorflow.python.eager import context as eager_context
from tensorflow.python.eager.polymorphic_function import function_context
from tensorflow.python.framework import (
    auto_control_deps,
    func_graph,
    op_def_registry,
    ops,
    tensor_util,
)
from tensorflow.python.ops import gen_math_ops
from tensorflow.python.ops.ragged import ragged_math_ops
from tensorflow.python.util import deprecation, dispatch, nest

from tfdist_ext._src.base.compat import patches

STATEFUL_RANDOM = frozenset(
    {
        "RandomUniform", "RandomUniformInt", "RandomStandardNormal", "TruncatedNormal", "RandomGamma",
        "RandomPoisson", "RandomPoissonV2", "RandomShuffle", "Multinomial", "ParameterizedTruncatedNormal",
    }
)  # fmt: skip
_EARLY = "_returns_early"  # Attribute of a graph.
_OBSERVER = "_observer_of_operations"  # Likewise.
_Observer = TypeVar("_Observer", bound=Callable[[tf.Operation], None])
_Api = Callable[..., tf.Tensor]

FuncGraph = func_graph.FuncGraph
math_operations: Any = gen_math_ops
ragged_math: Any = ragged_math_ops
# Modules that implement operations on behalf of their caller.
OPERATION_MODULES = (
    "tensorflow.",
    "keras.src.ops.",
    "keras.src.backend.",
    "keras.src.utils.",
    "tfdist_ext._src.base.compat.operations",
)


def constant_value(tensor: tf.Tensor) -> np.ndarray | None:
    """Returns the value of a small integer tensor if it follows from constants and static shapes."""
    if not (tensor.dtype.is_integer or tensor.dtype.is_bool):
        return None
    value = tf.get_static_value(tensor)
    return tensor_util.try_evaluate_constant(tensor) if value is None else value


def replace_input(op: tf.Operation, index: int, tensor: tf.Tensor) -> None:
    """Connects an input of an existing operation to another tensor."""
    op._update_input(index, tensor)


def copy_operation(op: tf.Operation, inputs: Sequence[tf.Tensor]) -> tf.Operation:
    """Adds an operation like another one of the current graph, with other inputs."""
    with op.graph.device(op.device), op.graph.control_dependencies(op.control_inputs):
        copy = op.graph._create_op_internal(op.type, list(inputs), attrs=dict(op.node_def.attr), name=op.name)
    for output, original in zip(copy.outputs, op.outputs, strict=True):
        output.set_shape(original.shape)
    return copy


def run_after(op: tf.Operation, earlier: tf.Operation) -> None:
    """Adds a control dependency to an existing operation."""
    op._add_control_input(earlier)


def custom_gradient_of(op: tf.Operation) -> Callable[..., list[tf.Tensor | None]] | None:
    """Returns the gradient function of an operation that `tf.custom_gradient` created."""
    is_custom = op.type == "IdentityN" and "_gradient_op_type" in op.node_def.attr
    return ops.get_gradient_function(op) if is_custom else None


def stateful_random_operations(graph) -> list[str]:
    """Returns the names of random operations, also in called functions, whose state nobody can set or save."""
    names = [op.name for op in graph.get_operations() if op.type in STATEFUL_RANDOM]
    for function in graph.as_graph_def(add_shapes=False).library.function:
        names += [node.name for node in function.node_def if node.op in STATEFUL_RANDOM]
    return names


def may_be_stateful(operation_type: str) -> bool:
    """Returns False for a registered operation whose results depend only on its inputs."""
    definition = op_def_registry.get(operation_type)
    return definition is None or definition.is_stateful


def captured_variables(graph: tf.Graph) -> list[tf.Variable]:
    """Returns the variables that a graph has used so far, in the order of their first use."""
    parts = (part for one in graph._watched_variables for part in getattr(one, "values", [one]))
    by_handle = {id(part.handle): part for part in parts}
    return [by_handle[id(tensor)] for tensor in graph.external_captures if id(tensor) in by_handle]


def variables_written_by(graph: tf.Graph) -> list[tf.Variable]:
    """Returns the variables that the operations of a graph, outside of its functions, assign."""
    kinds = ("Assign", "ResourceScatter")
    written = {
        id(outer)
        for outer, inner in graph.captures
        if any(op.type.startswith(kinds) for op in inner.consumers())
    }
    parts = (part for one in graph._watched_variables for part in getattr(one, "values", [one]))
    return [part for part in parts if id(part._handle) in written]


def in_dataset_function() -> bool:
    """Returns whether the function of a `tf.data` transformation is being traced."""
    graph = ops.get_default_graph()
    while graph.building_function and not graph.name.startswith("Dataset_"):
        graph = graph.outer_graph
    return graph.building_function


@contextlib.contextmanager
def owning_dataset_functions() -> Iterator[list[Any]]:
    """Lets the datasets that are built meanwhile be freed.

    Even in eager mode, `Dataset.scan` and `tf.numpy_function` store their functions in the default graph, which lives
    as long as the process.

    Yields:
        A list that receives the Python functions at the end. The caller must hold it while the datasets are read.
    """
    owned: list[Any] = []
    graph = ops.get_default_graph()
    stored = graph._py_funcs_used_in_graph = getattr(graph, "_py_funcs_used_in_graph", [])
    names, count = set(graph._functions), len(stored)
    yield owned
    if tf.executing_eagerly():
        owned += stored[count:]
        del stored[count:]
        for name in set(graph._functions) - names:
            graph._remove_function(name)


class FunctionGroup:
    """A callable that chooses among several functions, which `concrete_graphs` looks into."""

    functions: dict[Any, Callable[..., Any]]


def concrete_graphs(function, depth: int = 6) -> list:
    """Returns the graphs that a tf.function, or those that a Python function has in its closure, were traced to."""
    if hasattr(function, "_list_all_concrete_functions"):
        return [concrete.graph for concrete in function._list_all_concrete_functions()]
    if isinstance(function, FunctionGroup):
        return [graph for one in function.functions.values() for graph in concrete_graphs(one, depth)]
    cells = getattr(function, "__closure__", None) or ()
    if not depth:
        return []
    return [graph for cell in cells for graph in concrete_graphs(cell.cell_contents, depth - 1)]


def function_graph(graph, name: str):
    """Returns the FuncGraph of a function that a graph calls by name, or None where only the runtime has it."""
    return getattr(graph._get_function(name), "graph", None)


def forward_operation(op: tf.Operation) -> tf.Operation | None:
    """Returns the operation of the same graph for whose gradient `tf.gradients` has created one, or None."""
    forward = op._original_op
    return forward if forward is not None and forward.graph is op.graph else None


def is_compiled(op) -> bool:
    """Returns True for a call of a function with `jit_compile=True`."""
    return op.node_def.attr["_XlaMustCompile"].b if "_XlaMustCompile" in op.node_def.attr else False


def is_compiled_function(concrete) -> bool:
    """Returns True for a ConcreteFunction of a function with `jit_compile=True`; False for a FuncGraph."""
    attributes = concrete.function_def.attr if hasattr(concrete, "function_def") else {}
    # Looking up what is not there would add it to the function.
    return "_XlaMustCompile" in attributes and attributes["_XlaMustCompile"].b


def registered_flops(op) -> float | None:
    """Returns TensorFlow's count of an operation's floating-point operations, or None where it has none."""
    try:
        with deprecation.silence():
            return ops.get_stats_for_node_def(op.graph, op.node_def, "flops").value
    except (ValueError, TypeError):
        return None


@contextlib.contextmanager
def collected_graphs() -> Iterator[list]:
    """Collects the graphs of functions that run first meanwhile, as TensorFlow's placer leaves them.

    Grappler is off meanwhile: it would rename and fold operations.

    Yields:
        A list that is filled at the end: for each function the nodes of its partitions.
    """
    context = eager_context.context()
    before = tf.config.optimizer.get_experimental_options()
    tf.config.optimizer.set_experimental_options({"disable_meta_optimizer": True})
    context.enable_graph_collection()
    found: list[list] = []
    try:
        yield found
        collected = context.export_run_metadata()
        found += [
            [node for part in function.partition_graphs for node in part.node]
            for function in collected.function_graphs
        ]
    finally:
        context.disable_graph_collection()
        tf.config.optimizer.set_experimental_options(before)


def no_rows(spec: tf.IndexedSlicesSpec, of_variable: Sequence[int] | None) -> tf.IndexedSlices:
    """Returns a sparse gradient without rows. One from a branch lacks a static shape, so its variable's is used."""
    known = spec._shape if spec._shape.is_fully_defined() else tf.TensorShape(of_variable)
    values = tf.zeros([0, *known[1:]], spec._values_dtype)
    shape = None
    if spec._dense_shape_dtype is not None:
        shape = tf.constant(known.as_list(), spec._dense_shape_dtype)
    return tf.IndexedSlices(values, tf.zeros([0], spec._indices_dtype), shape)


def flatten_with_path(structure) -> list[tuple[tuple, Any]]:
    """Returns the path and the value of each part of a nested structure; tensors of several parts stay whole."""
    return nest.flatten_with_tuple_paths(structure)


def traced_signatures(function) -> list[tuple]:
    """Returns (args, kwargs) as specs of each trace of a tf.function, the oldest first."""
    return [concrete.structured_input_signature for concrete in function._list_all_concrete_functions()]


def replace_dispatchable(module: ModuleType, name: str, make: Callable[[_Api], _Api]) -> None:
    """Like `patches.replace`, for a TensorFlow API that users can extend with `tf.experimental.dispatch_for_api`."""
    signatures = dispatch._TYPE_BASED_DISPATCH_SIGNATURES
    registered = signatures[getattr(module, name)]
    patches.replace(module, name, make)
    signatures[getattr(module, name)] = registered


_making = threading.local()


def _making_unique(original):
    def make_function_context(*args, **kwargs):
        made = original(*args, **kwargs)
        key = object() if getattr(_making, "deciders", ()) else getattr(_making, "outer_trace", None)
        if key is None:
            return made
        unique = made.context._replace(device_functions=(*made.context.device_functions, key))
        return type(made)(unique, made.scope_type)

    return make_function_context


@functools.cache
def _make_contexts_unique() -> None:
    patches.replace(function_context, "make_function_context", _making_unique)


@contextlib.contextmanager
def tracing_inner_functions_anew() -> Iterator[None]:
    """Has each `tf.function` that this thread calls meanwhile traced anew, once.

    What a `keras.StatelessScope` shows in place of variables are tensors of the graph that is being traced, which an
    inner function captures; TensorFlow would take the trace that it has, of another graph.
    """
    _make_contexts_unique()
    before = getattr(_making, "outer_trace", None)
    _making.outer_trace = object()
    try:
        yield
    finally:
        _making.outer_trace = before


def _on_chosen_device(original):
    def finish_operation(self, op, *args, **kwargs):
        original(self, op, *args, **kwargs)
        if observe := getattr(_outermost_function(self), _OBSERVER, None):
            observe(op)
        for device_of in reversed(getattr(_making, "deciders", ())):
            device = device_of(op)
            if device:
                op._set_device_from_string(device)

    return finish_operation


@functools.cache
def _let_devices_be_chosen() -> None:
    patches.replace(ops.Graph, "_create_op_helper", _on_chosen_device)


def _outermost_function(graph: tf.Graph) -> tf.Graph:
    while isinstance(graph, FuncGraph) and isinstance(graph.outer_graph, FuncGraph):
        graph = graph.outer_graph
    return graph


def observer_of_trace(create: Callable[[], _Observer]) -> _Observer:
    """Returns a function that receives each further operation of the outermost trace; it is created once for each."""
    _let_devices_be_chosen()
    graph = _outermost_function(ops.get_default_graph())
    if not hasattr(graph, _OBSERVER):
        setattr(graph, _OBSERVER, create())
    return getattr(graph, _OBSERVER)


def captured_as(placeholder: tf.Tensor) -> tf.Tensor | None:
    """Returns the outer tensor that a function has captured as a placeholder, or None for an argument."""
    captures = placeholder.graph.function_captures
    keys = (key for key, inner in reversed(captures.by_val_internal.items()) if inner is placeholder)
    return captures.by_val_external.get(next(keys, None))


def request_device(op: tf.Operation, device: str) -> bool:
    """Sets the device of an operation, unless it has one or is tied to another operation; returns whether it did."""
    is_free = not (op.device or op._colocation_code_locations or op.type == "Placeholder")
    if is_free:
        op._set_device_from_string(device)
    return is_free


def _returning_early(original):
    def mark_as_return(self, tensor):
        marked = original(self, tensor)
        if getattr(ops.get_default_graph(), _EARLY, False) and isinstance(marked, tf.Tensor):
            # What is left here waits for all operations with a state.
            self._returned_tensors.discard(marked)
        return marked

    return mark_as_return


@functools.cache
def _let_functions_return_early() -> None:
    patches.replace(auto_control_deps.AutomaticControlDependencies, "mark_as_return", _returning_early)


def return_early() -> None:
    """Lets the function that is being traced hand over each result as soon as it is there.

    All of its operations still run, in their order, before the call ends. By itself TensorFlow has each result wait for
    all that have a state, which costs a message between tasks for each task that has some.
    """
    _let_functions_return_early()
    setattr(ops.get_default_graph(), _EARLY, True)


@contextlib.contextmanager
def devices_of_new_operations(device_of) -> Iterator[None]:
    """Has a function choose the device of each operation that this thread adds to any graph meanwhile.

    It has the last word, but for those of blocks around this one, which see what it chose. What is given to
    `tf.compat.v1.device` has not: the gradient of an inner function is made under `tf.device(None)`. Inner functions
    are traced anew at each call; TensorFlow would take the trace that there is, whatever devices are asked for.

    Args:
        device_of: Function of the operation; returns a device, or None to leave it as it is.
    """
    _make_contexts_unique()
    _let_devices_be_chosen()
    before = getattr(_making, "deciders", ())
    _making.deciders = (*before, device_of)
    try:
        yield
    finally:
        _making.deciders = before
