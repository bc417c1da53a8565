"""Private names of TensorFlow and Keras through which a stage runs its forward and backward passes separately."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeAlias

import keras
import tensorflow as tf
from tensorflow.python.eager.polymorphic_function import atomic_function
from tensorflow.python.framework import func_graph, ops
from tensorflow.python.ops import control_flow_v2_func_graphs, resource_variable_ops

# Both passes are called in a loop. Collectives must know that, and take their keys from the enclosing function.
_LoopGraph: TypeAlias = control_flow_v2_func_graphs.WhileBodyFuncGraph


def unallocated_like(variable: keras.Variable) -> tf.Variable:
    """Returns a variable without memory, for traces that are never executed."""
    return resource_variable_ops.UninitializedVariable(
        shape=variable.shape, dtype=variable.dtype, trainable=True
    )


def recreate_variable(variable: keras.Variable, initializer: Callable[..., Any]) -> None:
    """Replaces the `tf.Variable` of a Keras variable by a new one."""
    variable._initialize_with_initializer(initializer)


def compiled_loss_of(model: keras.Model) -> keras.Loss | None:
    """Returns the weighted sum of the losses that were passed to `compile`."""
    return model._compile_loss


def loss_tracker_of(model: keras.Model) -> keras.metrics.Mean:
    """Returns the metric behind the `loss` log."""
    return model._loss_tracker


class SplitFunction:
    """A function and its gradient, each traced once, that can be called at different times in a graph.

    Args:
        function: Returns a structure of tensors, and a function that computes gradients from its intermediate tensors.
        specs: The arguments of `function`.
        gradient_specs: The arguments of the function that it returns.
        enclose: Calls its argument, which traces one of the two graphs, and returns the result.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        specs: Sequence[Any],
        gradient_specs: Sequence[Any],
        enclose: Callable[[Callable[[], Any]], Any],
    ):
        forward = _LoopGraph(f"stage_forward_{ops.uid()}")

        def trace(*args: Any) -> tuple[Any, tf.Tensor]:
            results, pullback = function(*args)
            backward = _BackwardGraph(f"stage_backward_{ops.uid()}")
            self._backward = _traced(
                backward, lambda *seeds: enclose(lambda: pullback(*seeds)), gradient_specs
            )
            outside = {id(inner): outer for outer, inner in forward.captures}
            self._captures = [outside.get(id(tensor), tensor) for tensor in backward.external_captures]
            self._saved = [t for t in self._captures if tf.is_symbolic_tensor(t) and t.graph is forward]
            self._saved.append(tf.constant(0))  # An optional cannot be empty.
            return results, tf.raw_ops.OptionalFromValue(components=self._saved)

        self._forward = _traced(forward, lambda *args: enclose(lambda: trace(*args)), specs)
        self._forward_captures = forward.external_captures

    def forward(self, *args: Any) -> tuple[Any, tf.Tensor]:
        """Returns the results, and a variant scalar that refers to the activations which `backward` needs."""
        return self._forward(args, self._forward_captures)

    def backward(self, activations: tf.Tensor, *args: Any) -> Any:
        """Returns the gradients."""
        values = tf.raw_ops.OptionalGetValue(
            optional=activations,
            output_types=[tensor.dtype for tensor in self._saved],
            output_shapes=[tensor.shape for tensor in self._saved],
        )
        saved = dict(zip(map(id, self._saved), values, strict=True))
        return self._backward(args, [saved.get(id(tensor), tensor) for tensor in self._captures])


def _traced(
    graph: func_graph.FuncGraph, function: Callable[..., Any], specs: Sequence[Any]
) -> Callable[..., Any]:
    func_graph.func_graph_from_py_func(
        graph.name, function, None, None, signature=tuple(specs), func_graph=graph
    )
    atomic = atomic_function.from_func_graph(graph.name, graph, {})

    def call(args: Sequence[Any], captures: Sequence[tf.Tensor]) -> Any:
        outputs = atomic.call_flat(*tf.nest.flatten(args), *captures)
        return tf.nest.pack_sequence_as(graph.structured_outputs, list(outputs or ()), expand_composites=True)

    return call


class _BackwardGraph(_LoopGraph):
    """Saves neither constants nor activations of which only the shape is needed."""

    def capture(self, tensor: tf.Tensor, name: str | None = None, shape: Any = None) -> tf.Tensor:
        if self._is_forward(tensor) and tensor.op.type == "Const" and tensor.shape.rank < 2:
            with self.as_default():
                return tf.constant(tf.get_static_value(tensor), tensor.dtype)
        return super().capture(tensor, name, shape)

    def _create_op_internal(
        self, op_type: str, inputs: Sequence[tf.Tensor], *args: Any, **kwargs: Any
    ) -> tf.Operation:
        if op_type in ("Shape", "ShapeN", "Size") and all(map(self._is_forward, inputs)):
            with self.outer_graph.as_default():
                return self.outer_graph._create_op_internal(
                    op_type, inputs, *args, **{**kwargs, "name": None}
                )
        return super()._create_op_internal(op_type, inputs, *args, **kwargs)

    def _is_forward(self, tensor: tf.Tensor) -> bool:
        return tf.is_symbolic_tensor(tensor) and tensor.graph is self.outer_graph


def aggregate_added_loss(model: keras.Model, loss: tf.Tensor) -> tf.Tensor:
    """Reduces what a layer has passed to `add_loss` to a scalar."""
    return model._aggregate_additional_loss(loss)
