"""Carries captured effects out of branches, loops and nested functions.

A tensor of an inner graph cannot be used outside of it. Such effects are written to cells instead: unnamed variables
that exist for one run of the step, and whose reads and writes TensorFlow keeps in program order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import tensorflow as tf

from tfdist_ext._src.base import compat


class Cell:
    """A variable that belongs to one run of a graph.

    Args:
        graph: The graph, which encloses the current one.
        initial: Returns the first value, whose shape all values have; it is called in that graph.
    """

    def __init__(self, graph: tf.Graph, initial: Callable[[], tf.Tensor]):
        with graph.as_default(), tf.control_dependencies(None), compat.no_recording():
            value = tf.convert_to_tensor(initial())
            self._dtype = value.dtype
            self._handle = tf.raw_ops.VarHandleOp(
                dtype=value.dtype, shape=value.shape, shared_name=compat.ANONYMOUS_NAME
            )
            self.write(value)

    @property
    def is_settled(self) -> bool:
        """Whether the condition whose branch writes it has been added to the graph."""
        return any(op.type.endswith(("If", "Case")) for op in self._handle.consumers())

    def read(self) -> tf.Tensor:
        """Returns the value, without a gradient."""
        with compat.no_recording():
            return tf.raw_ops.ReadVariableOp(resource=self._handle, dtype=self._dtype)

    def write(self, value: tf.Tensor) -> None:
        """Replaces the value."""
        with compat.no_recording():
            tf.raw_ops.AssignVariableOp(resource=self._handle, value=value)


def inner_graphs(outer: tf.Graph | None) -> list[tf.Graph]:
    """Returns the graphs from the current one up to, and without, `outer`; none unless that encloses them."""
    graph, found = tf.compat.v1.get_default_graph(), []
    while isinstance(graph, compat.FuncGraph) and graph is not outer:
        found.append(graph)
        graph = graph.outer_graph
    return found if graph is outer and not tf.executing_eagerly() else []


def runs_at_most_once(graphs: Iterable[tf.Graph]) -> bool:
    """Returns whether inner graphs are all branches, and not loops or functions that may be called again."""
    return all(map(compat.is_branch, graphs))


def lifted(
    graph: tf.Graph, value: tf.Tensor | tf.IndexedSlices, shape: tf.TensorShape
) -> Callable[[], tf.Tensor | tf.IndexedSlices]:
    """Stores a value of a branch. The result reads it in `graph`, where it is zero if the branch was not taken."""
    if not isinstance(value, tf.IndexedSlices):
        cell = Cell(graph, lambda: tf.zeros(shape, value.dtype))
        cell.write(value)
        return cell.read
    # Grappler equates the shapes of all values of a variable, so the number of rows is hidden in a scalar.
    dtypes, shapes = [value.dtype, value.indices.dtype], [[None, *shape[1:]], [None]]
    pack = tf.raw_ops.OptionalFromValue
    cell = Cell(
        graph, lambda: pack(components=[tf.zeros([0, *shape[1:]], dtypes[0]), tf.zeros([0], dtypes[1])])
    )
    with compat.no_recording():
        cell.write(pack(components=[value.values, value.indices]))

    def read() -> tf.IndexedSlices:
        parts = tf.raw_ops.OptionalGetValue(optional=cell.read(), output_types=dtypes, output_shapes=shapes)
        return tf.IndexedSlices(*parts, tf.constant(list(shape), dtypes[1]))

    return read
