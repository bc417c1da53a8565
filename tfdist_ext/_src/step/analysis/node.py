"""An operation with the abstract values of its inputs, and the propagation of the batch axis through it."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import TypeAlias

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.analysis import values
from tfdist_ext._src.step.analysis.values import Coupled, Layout, Opaque, Rows, Shared, Sizes, Total, Value

Labels: TypeAlias = Sequence[Hashable]
Algebra: TypeAlias = Callable[[Sequence[Value]], Value]


def nonlinear(operands: Sequence[Value]) -> Value:
    """The algebra of an operation that does not commute with scaling or summation."""
    if not all(map(values.is_constant, operands)):
        raise Coupled
    return Shared()


def linear(operands: Sequence[Value]) -> Value:
    """The algebra of an operation that is linear in its first operand."""
    nonlinear(operands[1:])
    return values.scaled(operands[0])


def stacked(operands: Sequence[Value]) -> Value:
    """The algebra of an operation that is linear in all operands together."""
    return values.scaled(values.added(operands))


@dataclasses.dataclass(frozen=True)
class Node:
    """An operation and the abstract values of its inputs."""

    op: tf.Operation
    inputs: Sequence[Value]

    def shape(self, index: int = 0) -> list[int | None]:
        """Returns the static shape of an input, or raises `Opaque` if its rank is unknown."""
        shape = self.op.inputs[index].shape
        if shape.rank is None:
            raise Opaque
        return shape.as_list()

    def rank(self, index: int = 0) -> int:
        """Returns the rank of an input."""
        return len(self.shape(index))

    def axes(self, index: int = 0, mixing: Sequence[int] = ()) -> list[Hashable]:
        """Returns an input's axis numbers as labels, with None for those in `mixing`."""
        rank = self.rank(index)
        return [None if axis in mixing or axis - rank in mixing else axis for axis in range(rank)]

    def static(self, index: int) -> np.ndarray | None:
        """Returns the value of an input if it is known at trace time."""
        return (
            compat.constant_value(self.op.inputs[index]) if values.is_constant(self.inputs[index]) else None
        )

    def integers(self, index: int) -> list[int]:
        """Returns the flattened value of an input, or raises `Opaque`."""
        value = self.static(index)
        if value is None:
            raise Opaque
        return np.ravel(value).tolist()

    def entries(self, index: int) -> tuple[Value, ...]:
        """Returns the entries of an integer scalar or vector."""
        value = self.inputs[index]
        if isinstance(value, Sizes):
            return value.entries
        if isinstance(value, Shared) and value.factor is not None:
            return (value,)
        if (static := self.static(index)) is not None:
            return tuple(Shared(factor=int(n), is_zero=not n) for n in np.ravel(static))
        shape = self.shape(index)
        if not shape:
            return (value,)
        if len(shape) > 1 or shape[0] is None or not values.is_constant(value):
            raise Opaque
        return (Shared(),) * shape[0]

    def with_input(self, index: int, value: Value) -> Node:
        """Returns this node with another value for one input."""
        inputs = list(self.inputs)
        inputs[index] = value
        return Node(self.op, inputs)

    def propagate(
        self, operands: Mapping[int, Labels], output: Labels, algebra: Algebra = nonlinear
    ) -> Value:
        """Returns the result of an operation that is described by axis labels, as in `einsum`.

        Args:
            operands: Labels of each data input. The operation mixes slices along an axis labelled None. All other
                inputs must be the same on all replicas.
            output: Labels of the result. A label that is missing here is summed over.
            algebra: How the result scales with the operands.

        Raises:
            Coupled: The operation combines different examples.
        """
        nonlinear([value for index, value in enumerate(self.inputs) if index not in operands])
        given = {index: self.inputs[index] for index in operands}
        given.update({i: values.added([value]) for i, value in given.items() if isinstance(value, Sizes)})
        rows = {index: value for index, value in given.items() if isinstance(value, Rows)}
        if not rows:
            return algebra(list(given.values()))
        label, *others = {operands[index][value.axis] for index, value in rows.items()}
        if others or label is None or any(isinstance(value, Total) for value in given.values()):
            raise Coupled
        for index, labels in operands.items():
            if labels.count(label) > 1:
                raise Coupled
            if index not in rows and label in labels:
                length = self.shape(index)[labels.index(label)]
                if length != 1:
                    raise Opaque if length is None else Coupled
        layout = functools.reduce(Layout.aligned_with, (value.layout for value in rows.values()))
        scale = algebra([Shared(rows[i].degree) if i in rows else value for i, value in given.items()])
        if not isinstance(scale, Shared):
            raise Coupled
        if label not in output:
            return values.total(scale.degree + 1)
        return Rows(output.index(label), layout, scale.degree)


Rule: TypeAlias = Callable[[Node], Value | list[Value]]


class Rules(dict[str, Rule]):
    """Rules by operation type. A rule returns one value for all outputs, or a list with one for each."""

    def register(self, types: str) -> Callable[[Rule], Rule]:
        """Returns a decorator that registers a rule for whitespace-separated operation types."""

        def decorate(rule: Rule) -> Rule:
            self.update(dict.fromkeys(types.split(), rule))
            return rule

        return decorate
