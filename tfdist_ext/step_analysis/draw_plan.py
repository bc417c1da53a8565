"""Describes which part of one device's random draws belongs to the examples of a replica."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Mapping


@dataclasses.dataclass(frozen=True)
class Placement:
    """The position of the examples in a draw. By default it has none, and every replica makes the whole draw.

    Attributes:
        axis: The axis along which they lie.
        blocks: The relative lengths of the batches that are concatenated along it.
        parameters: The arguments of the sampler that have that axis too.
        is_counted: Whether its length depends on the data, so that replicas must exchange it.
        is_independent: Whether the position is unknown, so that each replica needs a stream of its own.
        is_stateful: Whether the numbers come from stateful `tf.random` or from a `tf.random.Generator`.
    """

    axis: int | None = None
    blocks: tuple[int, ...] = (1,)
    parameters: tuple[str, ...] = ()
    is_counted: bool = False
    is_independent: bool = False
    is_stateful: bool = False


WHOLE, FIRST_AXIS, INDEPENDENT = Placement(), Placement(0), Placement(is_independent=True)


@dataclasses.dataclass(frozen=True)
class DrawPlan:
    """The placements of a step's draws.

    Attributes:
        by_line: For each source line whose draws are all alike.
        by_layer: For each other line and the `id` of the calling layer: one placement for all calls, or one for each.
        is_implied: Whether the step needed no trace, because only Keras' layers draw, and along the first axis.
    """

    by_line: Mapping[Hashable, Placement] = dataclasses.field(default_factory=dict)
    by_layer: Mapping[Hashable, tuple[Placement, ...]] = dataclasses.field(default_factory=dict)
    is_implied: bool = False


IMPLIED = DrawPlan(is_implied=True)
