"""Splits the assignments of a traced step into operands, which workers compute, and formulas, which servers run.

In `v.assign(m * v + (1 - m) * mean(x))`, the operand is `(1 - m) * mean(x)` and the formula is `m * v + operand`. A
formula may read any assigned variable. It contains no tensor of the batch that is larger than its own variable.
"""

from __future__ import annotations

import graphlib
from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.parameter_server.program import state_flow
from tfdist_ext._src.parameter_server.program.state_flow import COPIES, RESHAPES, SELECTS, SUMS
from tfdist_ext._src.step import reach

_EXTREMA = ("Maximum", "Minimum", "LogicalOr", "LogicalAnd")
_BROADCASTING = (*COPIES, *_EXTREMA, "AddV2", "Sub", "Mul", "RealDiv", "DivNoNan", "SelectV2")
_OF_FORWARD_PASS = ("MatMul", "Conv", "Einsum", "ArgM", "TopK")


class Formulas:
    """The formulas of one trace. Variables are identified by their index, and tensors by their name.

    Args:
        old: The pulled value of each assigned variable.
        new: Its value after the step.
        counters: The variables for which `state_flow.is_counter` holds.
        totals: Those of them that only record what the worker computed, as the totals of metrics do.

    Attributes:
        added: The variables whose change can be added to any value.
        undetermined: The variables that affect their own operands. A formula could then diverge, so none may be used.
    """

    def __init__(
        self, old: Sequence[tf.Tensor], new: Sequence[tf.Tensor], counters: set[int], totals: set[int]
    ):
        self._old, self._new, self._tensor = list(old), list(new), old[0].graph.get_tensor_by_name
        self._indices = {tensor.name: index for index, tensor in enumerate(old)}
        self._substitutes: dict[str, tf.Tensor] = {}
        self._shapes: dict[str, tf.TensorShape] = {}
        self._results = {state_flow.origin(tensor).name for tensor in new}
        self._of_state = self._computed_from({*self._indices, *self._results})
        self._constants = self._computed_from(set())
        self._influenced = set().union(*map(state_flow.influenced_by, old))
        candidates = {name for i in range(len(old)) if i not in totals for name in self._candidates(i)}
        self._inside = self._connected(candidates, self._indices)
        self.undetermined = self._with_feedback(counters)
        self.added = {i for i in counters if i in totals or not self._uses_others(i)}
        for i in sorted(self.added):
            self._new[i] = old[i] + (tf.identity(new[i]) - old[i])
            self._inside.add(self._new[i].name)

    def _inputs(self, name: str) -> list[str]:
        return [self._substitutes.get(t.name, t).name for t in self._tensor(name).op.inputs]

    def _shape(self, name: str) -> tf.TensorShape:
        return self._shapes.get(name, self._tensor(name).shape)

    def _computed_from(self, names: set[str]) -> set[str]:
        """Returns `names` with the tensors that need nothing but these and constants."""
        for op in self._old[0].graph.get_operations():
            if all(tensor.name in names for tensor in op.inputs) and _is_repeatable(op):
                names.update(tensor.name for tensor in op.outputs)
        return names

    def _candidates(self, index: int) -> set[str]:
        """Returns the tensors before a variable's new value that are cheap to compute on a server."""
        limit, found = self._old[index].shape.num_elements(), set()

        def fits(name: str) -> bool:
            size = self._shape(name).num_elements()
            is_plain = self._tensor(name).dtype not in (tf.variant, tf.resource, tf.string)
            return is_plain and size is not None and (size <= limit or name in self._of_state)

        def visit(name: str) -> list[str]:
            op = self._tensor(name).op
            if name in self._indices or name not in self._influenced or not _is_repeatable(op):
                return []
            for tensor in op.inputs:
                self._move_out_of_reduction(tensor)
                if op.type in _BROADCASTING and not self._shape(tensor.name).is_fully_defined():
                    self._shapes[tensor.name] = _completed(tensor.shape, self._shape(name))
            inputs = self._inputs(name)
            is_forward = any(part in op.type for part in _OF_FORWARD_PASS)
            if not all(map(fits, inputs)) or (is_forward and not self._of_state.issuperset(inputs)):
                return []
            found.add(name)
            return inputs

        reachable([self._new[index].name], visit)
        return found

    def _move_out_of_reduction(self, tensor: tf.Tensor) -> None:
        """Substitutes `mean(x) - v` for `mean(x - v)`, and likewise for sums."""
        op = tensor.op
        if op.type not in ("Mean", "Sum") or tensor.name in self._substitutes or not tensor.dtype.is_floating:
            return
        difference, axes = op.inputs[0], tf.get_static_value(op.inputs[1])
        rank, terms = difference.shape.rank, list(difference.op.inputs)
        is_state = [term.name in self._of_state and term.name in self._influenced for term in terms]
        if difference.op.type != "Sub" or axes is None or not rank or sum(is_state) != 1:
            return
        state, batch = terms if is_state[0] else terms[::-1]
        if not (state.shape.is_fully_defined() and tensor.shape.is_fully_defined()):
            return
        shape = [1] * (rank - state.shape.rank) + state.shape.as_list()
        if batch.shape.rank != rank or any(shape[axis] != 1 for axis in axes.flat):
            return
        reduce = tf.reduce_mean if op.type == "Mean" else tf.reduce_sum
        reduced = reduce(batch, axes, op.get_attr("keep_dims"))
        steps = [tf.reshape(state, shape)]
        steps.append(reduce(steps[-1], axes, op.get_attr("keep_dims")))
        if op.type == "Sum":
            steps.append(steps[-1] * tf.cast(tf.size(batch) // tf.size(reduced), tensor.dtype))
        steps.append(steps[-1] - reduced if is_state[0] else reduced - steps[-1])
        self._substitutes[tensor.name] = steps[-1]
        self._influenced.update(step.name for step in steps)
        for step in steps[:2]:
            for known in (self._constants, self._of_state):
                known.add(step.op.inputs[1].name)

    def _in_order(self, names: Iterable[str]) -> list[str]:
        """Returns tensors and their inputs, with each after its inputs."""
        return list(graphlib.TopologicalSorter({n: self._inputs(n) for n in names}).static_order())

    def _connected(self, candidates: set[str], sources: Iterable[str]) -> set[str]:
        """Returns the constants, and the candidates that `sources` reach through other candidates."""
        found = set(sources)
        for name in self._in_order(candidates):
            if name in candidates and not found.isdisjoint(self._inputs(name)):
                found.add(name)
        return (found & candidates) | self._constants

    def _walk(self, indices: Iterable[int]) -> list[str]:
        roots = [self._new[index].name for index in indices]
        return reachable(roots, lambda name: self._inputs(name) if name in self._inside else ())

    def _operands(self, indices: Iterable[int]) -> list[str]:
        return [
            name for name in self._walk(indices) if name not in self._inside and name not in self._indices
        ]

    def _uses_others(self, index: int) -> bool:
        return index in (reads := self.reads(index)) and len(reads) > 1

    def _with_feedback(self, counters: set[int]) -> set[int]:
        """Returns the variables on a cycle of dependencies that passes through an operand."""
        indices = range(len(self._old))
        influenced = [state_flow.influenced_by(old, through_choices=False) for old in self._old]
        sources = [[j for j in indices if new.name in influenced[j]] for new in self._new]
        upstream = [set(reachable([i], sources.__getitem__)) for i in indices]
        found: set[int] = set()
        for i in indices:
            cycle, operands = {j for j in upstream[i] if i in upstream[j]}, self._operands([i])
            if not cycle <= counters and any(not influenced[j].isdisjoint(operands) for j in cycle):
                found |= cycle
        return found

    def reads(self, index: int) -> list[int]:
        """Returns the variables that a formula reads."""
        return [self._indices[name] for name in self._walk([index]) if name in self._indices]

    def is_extremum(self, index: int) -> bool:
        """Returns whether a variable is a running maximum or minimum."""
        kinds = {self._tensor(name).op.type for name in self._walk([index]) if name in self._inside}
        return not kinds.isdisjoint(_EXTREMA) and kinds <= {*_EXTREMA, *COPIES}

    def operands(self, indices: Sequence[int]) -> list[tf.Tensor]:
        """Returns the operands of some formulas, with static shapes."""
        tensors = map(self._tensor, self._operands(indices))
        return [tf.broadcast_to(t, self._shapes[t.name]) if t.name in self._shapes else t for t in tensors]

    def function(self, indices: Sequence[int]) -> Any:
        """Returns `(*values, *operands) -> new values` for variables whose formulas read no others."""
        names = [*(self._old[index].name for index in indices), *self._operands(indices)]

        def assignments(*arguments: tf.Tensor) -> list[tf.Tensor]:
            values, copies = dict(zip(names, arguments, strict=True)), {}
            for name in self._in_order(n for n in self._walk(indices) if n in self._inside):
                if name not in values:
                    if (op := self._tensor(name).op) not in copies:
                        copies[op] = compat.copy_into_function(op, [values[n] for n in self._inputs(name)])
                    values[name] = copies[op].outputs[self._tensor(name).value_index]
            return [values[self._new[index].name] for index in indices]

        specs = [tf.TensorSpec(self._shape(name), self._tensor(name).dtype) for name in names]
        return tf.function(assignments, autograph=False).get_concrete_function(*specs)

    def is_linear(self, indices: Sequence[int]) -> bool:
        """Returns whether formulas are linear in the operands that differ between batches, so these can be averaged.

        What is derived from the new value of a variable is exempt, as it follows that value.
        """
        varying = {n for n in self._operands(indices) if reach.is_computed_from_the_batch(self._tensor(n))}
        for name in filter(
            self._inside.__contains__, self._in_order(self._inside & set(self._walk(indices)))
        ):
            kind = self._tensor(name).op.type
            places = [place for place, one in enumerate(self._inputs(name)) if one in varying]
            if places and not (
                kind in (*COPIES, *RESHAPES, *SUMS, "Sub", "Neg")
                or (kind == "Mul" and len(places) == 1)
                or (kind == "RealDiv" and places == [0])
                or (kind in SELECTS and 0 not in places)
            ):
                return False
            if places and name not in self._results:
                varying.add(name)
        return all(self._tensor(name).dtype.is_floating for name in varying)


def _completed(shape: tf.TensorShape, result: tf.TensorShape) -> tf.TensorShape:
    """Fills the unknown sizes of a shape with those of the result that it is broadcast to."""
    if shape.rank is None:
        return result
    return tf.TensorShape([size or result[axis - shape.rank] for axis, size in enumerate(shape)])


def _is_repeatable(op: tf.Operation) -> bool:
    return not (op.op_def.is_stateful or any(part in op.type for part in ("Placeholder", "Random", "PyFunc")))
