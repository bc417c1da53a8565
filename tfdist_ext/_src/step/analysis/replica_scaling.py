"""Finds the code of a custom loop whose sum over the replicas is not the result of one device.

The step of a custom loop runs as it is written, and its gradients are summed. A loss must therefore be linear in its
sums over examples, and everything else in it must be divided among the replicas.
"""

from __future__ import annotations

import dataclasses
import enum
import math
import re
from collections.abc import Hashable, Iterator, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import USES_ONLY_SHAPE, VIEWS, reachable
from tfdist_ext._src.step.analysis import dataflow, replica_counts
from tfdist_ext._src.step.analysis.dataflow import Form, Node, Origin, Tape

_COLLECTIVES = (dataflow.COLLECTIVE, dataflow.SUM_OVER_REPLICAS)
_DIVISIONS = ("Div", "DivNoNan", "RealDiv")
_PRODUCTS = ("Mul", "MulNoNan", *_DIVISIONS)
_SUMS = ("Add", "AddN", "AddV2", "Sub")
_SELECTIONS = ("Select", "SelectV2")
_COPIES = (*VIEWS, "Branches", "Cast", "CheckNumerics", "EnsureShape")
_LINEAR = (
    *(*_SUMS, *_COPIES, *_SELECTIONS, *dataflow.SLICING),
    *("BiasAdd", "BroadcastTo", "ConcatV2", "Cumsum", "Mean", "Neg", "Pack", "Sum", "Tile", "Transpose"),
)
_BILINEAR = (*_PRODUCTS, "BatchMatMulV2", "Einsum", "MatMul")
_CLIPPING = ("ClipByValue", "EuclideanNorm", "L2Loss", "Maximum", "Minimum", "Rsqrt", "Sign", "Sqrt", "Tanh")

_MEAN = (
    "Each replica averages its own examples {}, so the summed gradients are too large. Pass the loss of each "
    "example to `tf.nn.compute_average_loss`, or use a `keras.losses.Loss`. With a mask, divide by "
    "`tfdist_ext.batch.global_sum(mask)`."
)
_UNEQUAL = (
    "Each replica averages its own examples {}, and the replicas have different numbers of them in this batch, so "
    "dividing by the number of replicas weights them wrongly. Pass the loss of each example to "
    "`tf.nn.compute_average_loss` instead."
)
_EMPTY = (
    "Each replica adds an equal part of a term {}, but some have no example of this batch and add nothing. Add the "
    "term to the loss through `tf.nn.scale_regularization_loss`, or pass `drop_remainder=True` to `batch`."
)
_TWICE = (
    "Each replica divides its loss by the number of replicas {}, but Keras losses and `tf.nn.compute_average_loss` "
    "are divided among them already. Remove that factor."
)
_STATISTIC = (
    "Each replica computes a nonlinear function of a sum or mean of its own examples {}. Reduce with "
    "`tfdist_ext.batch.global_sum` or `global_mean`."
)
_NORMALIZES = (
    f"{_STATISTIC} Call `BatchNormalization` outside of `tf.cond`, `tf.while_loop` and nested `tf.function`s."
)
_PAIRS = "Each replica compares only its own examples with each other {}. Call `tfdist_ext.batch.gather` before that."
_OPAQUE = (
    "Each replica reduces its own examples in Python {}, which cannot be analyzed. Return a loss per example."
)
_PENALTY = (
    "Each replica adds a regularization term to its loss {}, or a loss of the global batch. Pass that term through "
    "`tf.nn.scale_regularization_loss`."
)
_DECAY = (
    "Each replica adds a function of the weights to its gradient {}. Divide that term by "
    "`strategy.num_replicas_in_sync`."
)
_CLIPS = (
    "Each replica clips or normalizes its own gradient {}. To clip their sum, pass `clipnorm`, `global_clipnorm` or "
    "`clipvalue` to the optimizer."
)
_SUMMED = (
    "The gradients are summed over the replicas {}, and the optimizer sums them again. Pass it each replica's own. "
    "To accumulate them, use variables with `synchronization=tf.VariableSynchronization.ON_READ`."
)
_ASSIGNS = (
    "Each replica assigns `{}` from its own examples {}, so the copies of that variable diverge. Assign the result "
    "of `tfdist_ext.batch.global_sum` or `global_mean`."
)


class When(enum.Enum):
    """The batches on which a form is wrong."""

    ALWAYS = enum.auto()
    UNEQUAL = enum.auto()
    """Those of which the replicas have different numbers of examples."""
    EMPTY = enum.auto()
    """Those of which a replica has no example."""


class Problem(NamedTuple):
    """A form that differs from one device."""

    message: str
    when: When = When.ALWAYS


class _Term(NamedTuple):
    """A part of a loss, with the outermost nonlinear function and any division by the replicas that enclose it."""

    node: Node
    curve: Node | None
    is_divided: bool


def is_accumulation(variable: tf.Variable, value: Node) -> bool:
    """Returns whether a variable is assigned gradients of a loss that does not depend on it."""
    targets = [target for tape in _tapes_of([value]) for target in tape.targets]
    handle = compat.tensor_id(variable.handle) if targets else None
    return bool(targets) and all(one.handle != handle for one in reachable(targets, lambda node: node.inputs))


def _tapes_of(values: Sequence[Node]) -> list[Tape]:
    return list(dict.fromkeys(node.tape for node in _since_tapes(values) if node.tape is not None))


@dataclasses.dataclass(frozen=True)
class Rules:
    """The rules for one replica.

    Attributes:
        num_replicas: The number of replicas.
        num_examples: The size of this one's batch, if it is static.
    """

    num_replicas: int
    num_examples: int | None

    def of_application(self, applied: Sequence[Node]) -> Iterator[Problem]:
        """Yields what is wrong with the gradients that an optimizer receives."""
        above = _since_tapes(applied)
        users: dict[Node, list[Node]] = {}
        for node in above:
            for operand in node.tape.seeds if node.tape else node.inputs:
                users.setdefault(operand, []).append(node)

        def after(nodes: Sequence[Node]) -> list[Node]:
            return [one for one in reachable(nodes, lambda node: users.get(node, ())) if not one.tape]

        if not (tapes := _tapes_of(applied)):
            # Jacobians and gradients that are computed by hand are reduced over the examples as a loss is.
            yield from self._of_loss([one for one in applied if one.is_local], False)
        for tape in tapes:
            changes = after([node for node in above if node.tape is tape])
            handles = {one.handle for one in reachable(tape.targets, lambda node: node.inputs)}
            # One device would clip the gradient of a single example too.
            has_batch = any(one.form is Form.ROWS for one in reachable(tape.targets, _until_one_example))
            is_divided, is_weighted = any(map(self._divides, changes)), any(map(_has_share, changes))
            for node in changes:
                if node.kind in _CLIPPING and node.is_local and has_batch:
                    yield _problem(_CLIPS, node)
                elif node.kind in _SUMS:
                    for term in node.inputs:
                        if self._is_repeated(term) and not handles.isdisjoint(_handles(term)):
                            yield from self._of_repeated(
                                term, node, any(map(self._divides, after([node]))), _DECAY
                            )
                elif node.kind == dataflow.SUM_OVER_REPLICAS:
                    if not (is_divided or is_weighted):
                        yield _problem(_SUMMED, node)
            if any(node.kind == dataflow.SUM_OVER_REPLICAS for node in changes):
                is_divided = is_weighted = False
            if not is_weighted:
                yield from self._of_loss(tape.targets, is_divided)
            yield from _of_examples(tape.targets)

    def of_assignment(self, name: str, value: Node) -> Iterator[Problem]:
        """Yields what is wrong with assigning a mirrored variable something other than gradients."""
        if Origin.EXAMPLES in value.origin and value.form is not Form.ROWS:
            yield Problem(_ASSIGNS.format(name, _place(value)))

    def of_accumulation(self, value: Node) -> Iterator[Problem]:
        """Yields the problems that depend on the current batch. The others depend on how the variable is applied."""
        if not any(map(_has_share, _since_tapes([value]))):
            for tape in _tapes_of([value]):
                yield from (one for one in self._of_loss(tape.targets, True) if one.when is not When.ALWAYS)

    def _of_loss(self, targets: Sequence[Node], is_divided: bool) -> Iterator[Problem]:
        """Follows a loss down to its reductions over examples."""
        problems: list[Problem] = []

        def operands(term: _Term) -> list[_Term]:
            node, curve, is_divided = term
            if node.form is not Form.VALUE or (node.kind == "StopGradient" and curve is None):
                return []
            if self._divides_again(node):
                problems.append(_problem(_TWICE, node))
            is_divided = is_divided or self._divides(node)
            values = [one for one in node.inputs[node.kind in _SELECTIONS :] if one.form is Form.VALUE]
            if _reduces(node) or _has_share(node) or self._is_times_size(node):
                if curve is not None or node.kind in ("EuclideanNorm", "Max", "Min", "Prod"):
                    problems.append(_problem(_STATISTIC, curve or node))
                elif node.kind == "EagerPyFunc":
                    problems.append(_problem(_OPAQUE, node))
                elif node.kind == "Mean" and not _has_share(node.inputs[0]):
                    problems.append(_of_mean(node, is_divided or self._divides(node.inputs[0])))
                elif node.kind == "Sum" and self._divides_by_count(node.inputs[0]):
                    problems.append(_of_mean(node.inputs[0], is_divided or self._divides(node.inputs[0])))
                return []
            if self._divides_by_count(node) and _is_statistic(node.inputs[0]) and curve is None:
                problems.append(_of_mean(node, is_divided))
                return []
            if node.kind in (*_SUMS, "Branches") and curve is None and _is_statistic(node):
                for one in filter(self._is_repeated, node.inputs):
                    problems.extend(self._of_repeated(one, node, is_divided, _PENALTY))
            is_linear = node.kind in _LINEAR or node.kind.startswith(("TensorList", "Optional"))
            if node.kind in _BILINEAR:
                others = node.inputs[1:] if node.kind in _DIVISIONS else [] if len(values) < 2 else values
                is_linear = not (others and all(map(_is_statistic, others)))
            return [_Term(one, curve or (None if is_linear else node), is_divided) for one in values]

        reachable([_Term(target, None, is_divided) for target in targets], operands)
        yield from problems
        for target in filter(self._is_repeated, targets):
            yield from self._of_repeated(target, target, is_divided, _PENALTY)

    def _is_times_size(self, node: Node) -> bool:
        """Returns whether a product has the size of this replica's batch as a factor, perhaps over the global one."""
        if node.kind != "Mul":
            return False
        ratios = (
            self.num_examples / one.constant for one in node.inputs if one.constant and self.num_examples
        )
        is_static = any(_equals(ratio, max(1, round(ratio))) for ratio in ratios) and _mentions_size(node)
        return is_static or any(one.form is Form.SIZE for one in node.inputs)

    def _divides_again(self, node: Node) -> bool:
        """Returns whether a product certainly divides a loss by the number of replicas that has its share already."""
        number = self.num_replicas if node.kind in _DIVISIONS else 1 / self.num_replicas
        if node.kind not in _PRODUCTS or not any(_equals(one.constant, number) for one in node.inputs):
            return False
        terms = reachable(node.inputs, lambda one: one.inputs if one.kind in (*_SUMS, *_COPIES) else ())
        is_weighted = any(one.form is Form.VALUE and _has_share(one) for one in terms)
        return is_weighted and replica_counts.exponents_at(node.line()) == {-1}

    def _divides_by_count(self, node: Node) -> bool:
        """Returns whether a value is divided by a number of this replica's examples or tokens."""
        if node.kind not in _DIVISIONS or not node.inputs[0].is_local:
            return False
        divisor = node.inputs[1]
        if divisor.constant is not None:
            return divisor.constant == self.num_examples and _mentions_size(node)
        return (divisor.form is Form.SIZE or _is_statistic(divisor)) and not divisor.shape

    def _divides(self, node: Node) -> bool:
        """Returns whether a product divides by the number of replicas."""
        if node.kind not in _PRODUCTS:
            return False
        factors = node.inputs[1:] if node.kind in _DIVISIONS else node.inputs
        scalars = [
            one
            for one in factors
            if not (one.is_local and node.kind not in _DIVISIONS) and one.form is not Form.ROWS
        ]
        if not scalars:
            return False
        exponents = replica_counts.exponents_at(line := node.line())
        if min(exponents, default=0) < 0:
            # The line can have other products too.
            constants = [one.constant for one in scalars if one.constant]
            return max(exponents) < 0 or not any(replica_counts.is_explained(line, one) for one in constants)
        sources = reachable(scalars, lambda one: () if one.shape or one.form is Form.VALUE else one.inputs)
        return any(map(self._has_replica_count, (node, *sources)))

    def _has_replica_count(self, node: Node) -> bool:
        """Returns whether a product has that number or its inverse as an operand, for no other visible reason."""
        numbers = (self.num_replicas, 1 / self.num_replicas)
        if node.kind not in _PRODUCTS or not any(
            _equals(one.constant, n) for one in node.inputs for n in numbers
        ):
            return False
        line = node.line()
        return any(replica_counts.exponents_at(line)) or not replica_counts.is_explained(
            line, self.num_replicas
        )

    def _is_repeated(self, node: Node) -> bool:
        """Returns whether a term with a gradient is the same on all replicas, and not weighted by their shares."""
        if node.is_local or Origin.WEIGHTS not in node.origin or Origin.SHARE in node.origin:
            return False
        return any(
            one.kind in (*_COLLECTIVES, "ReadVariableOp") and Origin.WEIGHTS in one.origin
            for one in _differentiated(node)
        )

    def _of_repeated(self, term: Node, place: Node, is_divided: bool, message: str) -> Iterator[Problem]:
        if is_divided or any(map(self._divides, _differentiated(term))):
            yield _problem(_EMPTY, place, When.EMPTY)
        else:
            yield _problem(message, place)


def of_gathered_loss(result: Node) -> Iterator[Problem]:
    """Yields what is wrong with a loss of gathered arguments. Weighted by shares, it may only add local means."""

    def operands(node: Node) -> Sequence[Node]:
        local = [one for one in node.inputs if one.form in (Form.ROWS, Form.VALUE)]
        is_scaled = (
            node.kind in _PRODUCTS and len(local) == 1 and (node.kind == "Mul" or local[0] is node.inputs[0])
        )
        return local if (node.kind in _LINEAR or is_scaled) and not _reduces(node) else ()

    for node in reachable([result], operands) if Origin.EXAMPLES in result.origin else ():
        if not operands(node) and not (node.kind == "Mean" and _reduces(node)):
            yield Problem(
                f"A Keras loss reads a tensor of the replica's own examples {_place(node)}, which is not one of its "
                "arguments. Pass it in `y_true` or `y_pred`, or reduce it with `tfdist_ext.batch.global_sum` or "
                "`global_mean`."
            )


def _of_examples(targets: Sequence[Node]) -> Iterator[Problem]:
    """Yields where the loss of an example depends on the other examples of its replica."""

    def operands(node: Node) -> Sequence[Node]:
        return [
            one for one in node.inputs if one.is_local and not one.tape and one.kind not in USES_ONLY_SHAPE
        ]

    nodes = [one for one in reachable(targets, operands) if one.form is Form.ROWS]
    for node in nodes:
        rows = [one for one in node.inputs if one.form is Form.ROWS and len(one.shape) == 2]
        if node.kind in ("Einsum", "MatMul") and len(rows) == len(node.shape) == 2:
            if node.shape == (rows[0].shape[0], rows[1].shape[0]) and (
                node.kind == "MatMul" or node.shape != rows[0].shape
            ):
                yield _problem(_PAIRS, node)
    # A mean that is only added to the loss of each example is weighted with those.
    curved = [
        one
        for one in nodes
        if one.kind not in _LINEAR and not (one.kind in _PRODUCTS and len(operands(one)) < 2)
    ]
    for node in reachable(curved, operands):
        if node.kind == "Mean" and _reduces(node) and Origin.EXAMPLES in node.origin:
            yield _problem(_NORMALIZES, node)


def _of_mean(node: Node, is_divided: bool) -> Problem:
    is_masked = node.kind in _DIVISIONS and node.inputs[1].form is Form.VALUE
    return _problem(_UNEQUAL, node, When.UNEQUAL) if is_divided and not is_masked else _problem(_MEAN, node)


def _since_tapes(values: Sequence[Node]) -> list[Node]:
    # A gradient penalty takes the norm of an inner tape's result, which the outer tape's result hides.
    return reachable(
        values,
        lambda node: node.tape.seeds if node.tape else () if node.kind in USES_ONLY_SHAPE else node.inputs,
    )


def _differentiated(term: Node) -> list[Node]:
    return reachable([term], lambda one: () if one.kind in (*_COLLECTIVES, "StopGradient") else one.inputs)


def _handles(term: Node) -> list[Hashable]:
    return [one.inputs[0].handle for one in _differentiated(term) if one.kind == "ReadVariableOp"]


def _until_one_example(node: Node) -> Sequence[Node]:
    return (
        ()
        if node.form is Form.SIZE
        or (node.kind in dataflow.SLICING and _has_rows(node) and node.form is Form.VALUE)
        else node.inputs
    )


def _has_rows(node: Node) -> bool:
    return any(one.form is Form.ROWS for one in node.inputs)


def _reduces(node: Node) -> bool:
    return node.kind in dataflow.REDUCING and node.form is Form.VALUE and _has_rows(node)


def _is_statistic(node: Node) -> bool:
    """Returns whether a value is computed from a reduction over the replica's examples."""
    return any(map(_reduces, reachable([node], lambda one: one.inputs if one.form is Form.VALUE else ())))


def _has_share(node: Node) -> bool:
    """Returns whether a product is weighted by the replica's share of the examples or tokens of the global batch."""
    if node.kind not in _PRODUCTS:
        return False
    factors = node.inputs[1:] if node.kind in _DIVISIONS else node.inputs
    if any(one.origin & (Origin.ALL_REPLICAS | Origin.SHARE) and not one.is_local for one in factors):
        return True
    sources = reachable(factors, lambda one: one.inputs if one.kind in _COPIES else ())
    return node.kind == "Mul" and any(
        one.kind in _DIVISIONS and not one.shape and _has_share(one) for one in sources
    )


def _mentions_size(node: Node) -> bool:
    return (line := node.line()) is not None and bool(re.search(r"\b(shape|len\(|size\()", line.text))


def _equals(constant: float | None, number: float) -> bool:
    return constant is not None and math.isclose(constant, number, rel_tol=1e-3)


def _problem(message: str, node: Node, when: When = When.ALWAYS) -> Problem:
    return Problem(message.format(_place(node)), when)


def _place(node: Node) -> str:
    return f"in the operation {node.kind}" if (line := node.line()) is None else f"at {line}"
