"""Abstract values: how a tensor on one replica relates to the same tensor on a single device.

The *degree* of a value is the power of the local batch size that it scales with: 0 for a mean, 1 for a sum.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple, TypeAlias


class Coupled(Exception):  # noqa: N818 - a result of the analysis, not an error
    """An operation combines different examples."""


class Opaque(Coupled):
    """The analysis cannot determine what an operation does."""


@dataclasses.dataclass(frozen=True)
class Layout:
    """The arrangement of examples along an axis.

    Attributes:
        blocks: Rows per example in each consecutive block, or None where that is dynamic. A batch is `(1,)`, two
            concatenated batches are `(1, 1)`, and flattened sequences of 8 tokens are `(8,)`.
        selection: Identifies the mask that selected the rows, if their number depends on the data.
        is_exchangeable: Whether the rows are constants or independent noise, which fit any arrangement.
        noise: The `draw_layouts.Noise` among such rows, which learns the arrangements that it is aligned with.
    """

    blocks: tuple[int | None, ...] = (1,)
    selection: Hashable = None
    is_exchangeable: bool = False
    noise: frozenset[Any] = dataclasses.field(default=frozenset(), compare=False)

    def aligned_with(self, other: Layout) -> Layout:
        """Returns the common layout of two axes of equal length, or raises `Coupled`."""
        if self.selection != other.selection:
            raise Coupled
        if self.is_exchangeable or other.is_exchangeable:
            common, noise = other if self.is_exchangeable else self, self.noise | other.noise
            for draw in noise:
                draw.met |= {one.blocks for one in (self, other) if one.blocks[1:] or not one.is_exchangeable}
            return dataclasses.replace(common, noise=noise) if common.is_exchangeable else common
        pairs = list(zip(self.blocks, other.blocks, strict=False))
        if len(self.blocks) != len(other.blocks) or any(a and b and a != b for a, b in pairs):
            raise Coupled
        return Layout(tuple(a or b for a, b in pairs), self.selection)


@dataclasses.dataclass(frozen=True)
class Shared:
    """A value that is the same on all replicas, times the local batch size to the power of `degree`.

    Attributes:
        degree: The power.
        factor: The coefficient, if it is a known integer.
        is_zero: Whether the value is zero, which has every degree.
        variable: Identifies the variable that this is an unmodified read of.
        blocks: Those of the axis whose length this is, if any.
    """

    degree: int = 0
    factor: int | None = None
    is_zero: bool = False
    variable: Hashable = None
    blocks: tuple[int | None, ...] | None = dataclasses.field(default=None, compare=False)


@dataclasses.dataclass(frozen=True)
class Rows:
    """A tensor in which each slice along `axis` depends on a single example."""

    axis: int = 0
    layout: Layout = Layout()
    degree: int = 0


@dataclasses.dataclass(frozen=True)
class Positions:
    """Local row numbers. They differ from those of a single device, so they are valid only as indices.

    Attributes:
        rows: The arrangement of the numbers. Each points to a row of its own example.
        target: The layout of the axis that they index.
        is_coordinates: Whether only the first column holds row numbers, as for `tf.gather_nd`.
    """

    rows: Rows
    target: Layout
    is_coordinates: bool = False


@dataclasses.dataclass(frozen=True)
class RowSplits:
    """The row splits of a ragged batch: "all" of them, the "starts", the "limits", or their "count"."""

    part: str = "all"


class Term(NamedTuple):
    """A term of a `Total`.

    Attributes:
        degree: The term is a mean over examples times the local batch size to this power.
        site: The call that computed it, if that call can be adjusted.
        is_shared: Whether the term is independent of the examples' values.
        variable: See `Shared`.
    """

    degree: int
    site: Hashable = None
    is_shared: bool = False
    variable: Hashable = None


@dataclasses.dataclass(frozen=True)
class Total:
    """A linear combination of sums and means over the local examples.

    Attributes:
        terms: Its terms.
        counts: The selection whose number of rows this is, if any.
    """

    terms: frozenset[Term]
    counts: Layout | None = None


@dataclasses.dataclass(frozen=True)
class Sizes:
    """An integer vector whose entries are tracked separately, such as a shape."""

    entries: tuple[Value, ...]


class Request(NamedTuple):
    """Asks to change the degree of a call's result by `shift`, and optionally to reduce it across replicas."""

    site: Hashable
    shift: int
    is_global: bool


@dataclasses.dataclass(frozen=True)
class Unknown:
    """A value from which the single-device result cannot be recovered.

    Attributes:
        cause: The operation at which that happened, or a description.
        requests: Adjustments that would resolve it; empty if there are none.
        is_opaque: Whether the analysis was inconclusive, as opposed to finding that examples interact.
        effect: What the operation does, if it is neither of these.
        remedy: What the user can do, if that does not follow from the cause.
    """

    cause: object
    requests: frozenset[Request] = frozenset()
    is_opaque: bool = False
    effect: str | None = None
    remedy: str | None = None


Value: TypeAlias = Shared | Rows | Positions | RowSplits | Total | Sizes | Unknown


def is_constant(value: Value) -> bool:
    """Returns whether a value is the same on all replicas."""
    if isinstance(value, Sizes):
        return all(map(is_constant, value.entries))
    return isinstance(value, Shared) and value.degree == 0


def total(degree: int, site: Hashable = None) -> Total:
    """Returns a mean (degree 0) or a sum (degree 1) over the local examples."""
    return Total(frozenset({Term(degree, site)}))


def terms_of(value: Value) -> frozenset[Term]:
    """Returns the terms of a value that has no batch axis, or raises `Coupled`."""
    if isinstance(value, Total):
        return value.terms
    if isinstance(value, Sizes):
        return frozenset().union(*map(terms_of, value.entries))
    if not isinstance(value, Shared):
        raise Coupled
    return frozenset(() if value.is_zero else {Term(value.degree, None, True, value.variable)})


def degrees_of(value: Value) -> set[int]:
    """Returns the degrees of a value's terms."""
    return {value.degree} if isinstance(value, Rows) else {term.degree for term in terms_of(value)}


def scaled(value: Value, shift: int = 0) -> Value:
    """Returns a linear function of a value, times the local batch size to the power of `shift`."""
    if isinstance(value, Unknown):
        return value
    if isinstance(value, Rows):
        return dataclasses.replace(value, degree=value.degree + shift)
    if isinstance(value, Shared):
        return Shared(value.degree + shift)
    return Total(frozenset(Term(t.degree + shift, t.site, t.is_shared) for t in terms_of(value)))


def added(operands: Sequence[Value]) -> Value:
    """Returns the sum of values that have no batch axis."""
    terms = [term for operand in operands for term in terms_of(operand)]
    degrees = {term.degree for term in terms}
    if len(degrees) <= 1 and all(term.is_shared for term in terms):
        return Shared(degrees.pop() if degrees else 0)
    result = Total(frozenset(terms))
    # `v + v + sum` must not look like `v + sum`.
    return scaled(result) if sum(term.variable is not None for term in terms) > 1 else result


def multiplied(operands: Sequence[Value]) -> Value:
    """Returns the product of values that have no batch axis, or raises `Coupled`."""
    varying = [operand for operand in operands if not isinstance(operand, Shared)]
    if len(varying) > 1:
        raise Coupled
    shift = sum(operand.degree for operand in operands if isinstance(operand, Shared))
    return scaled(varying[0], shift) if varying else Shared(shift)


def joined(one: Value, other: Value) -> Value:
    """Returns what holds for both branches of a condition that all replicas agree on, or raises `Coupled`."""
    if one == other:
        return one
    if unknown := merged_unknown([one, other]):
        return unknown
    if isinstance(one, Rows) and isinstance(other, Rows):
        if (one.axis, one.degree) != (other.axis, other.degree):
            raise Coupled
        return Rows(one.axis, one.layout.aligned_with(other.layout), one.degree)
    return scaled(added([one, other]))


def joined_states(one: Value, other: Value) -> Value:
    """Like `joined`, for a variable. It remains its old value plus a sum if it is that in both branches."""
    if isinstance(one, (Shared, Total)) and isinstance(other, (Shared, Total)) and one != other:
        olds, other_olds = ({term for term in terms_of(v) if term.degree != 1} for v in (one, other))
        if olds == other_olds and all(term.variable is not None for term in olds):
            return Total(terms_of(one) | terms_of(other))
    return joined(one, other)


def follows_size(value: Value) -> bool:
    """Returns whether a value scales with the local batch size otherwise than as a sum over examples."""
    if isinstance(value, Total):
        return any(term.is_shared and term.degree for term in value.terms)
    return isinstance(value, (Shared, Rows)) and value.degree != 0


def merged_unknown(operands: Iterable[Value]) -> Unknown | None:
    """Returns the `Unknown` that the operands pass on, if any."""
    unknown = [operand for operand in operands if isinstance(operand, Unknown)]
    if len(unknown) <= 1:
        return unknown[0] if unknown else None
    for operand in unknown:
        if not operand.requests:
            return operand
    return dataclasses.replace(unknown[0], requests=frozenset().union(*(u.requests for u in unknown)))


def unresolved(
    cause: object, operands: Iterable[Value], *, is_global: bool = True, is_opaque: bool = False
) -> Unknown:
    """Returns an `Unknown` that requests to turn the operands' totals into global values, or else into means."""
    requests = {
        Request(term.site, -term.degree, is_global)
        for operand in operands
        if isinstance(operand, Total)
        for term in operand.terms
        if term.site is not None and (is_global or term.degree)
    }
    return Unknown(cause, frozenset(requests), is_opaque)


def length_of(layout: Layout) -> Value:
    """Returns the length of an axis."""
    if layout.selection is not None:
        return dataclasses.replace(total(1), counts=layout)
    return Shared(
        1, None if None in layout.blocks else sum(filter(None, layout.blocks)), blocks=layout.blocks
    )


def layout_of_length(length: Value) -> Layout:
    """Returns the layout of a new axis whose length follows the batch size, or raises `Coupled`."""
    if isinstance(length, Total) and length.counts is not None:
        return dataclasses.replace(length.counts, is_exchangeable=True)
    if isinstance(length, Shared) and length.degree == 1:
        return Layout((length.factor,), is_exchangeable=True)
    raise Coupled
