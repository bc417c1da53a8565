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
        is_of_replica: Whether its shape may have a replica's batch size as a constant, which one device cannot run.
    """

    axis: int | None = None
    blocks: tuple[int, ...] = (1,)
    parameters: tuple[str, ...] = ()
    is_counted: bool = False
    is_independent: bool = False
    is_stateful: bool = False
    is_of_replica: bool = False


WHOLE, FIRST_AXIS, INDEPENDENT = Placement(), Placement(0), Placement(is_independent=True)


@dataclasses.dataclass(frozen=True)
class Unplaced:
    """A draw whose numbers a replica cannot compute from its own examples.

    Attributes:
        place: Its layer or source line, for messages.
        is_kernel: Whether it is a stateful operation.
        seed: If so, its global seed, or None.
    """

    place: str
    is_kernel: bool
    seed: int | None


@dataclasses.dataclass(frozen=True)
class DrawPlan:
    """The placements of a step's draws.

    Attributes:
        by_line: For each source line whose draws are all alike.
        by_layer: By sampler, module and `id` of the calling layer: one placement for all calls, or one for each.
            This also identifies code that AutoGraph converts in only one of two traces.
        is_implied: Whether the step needed no trace, because only Keras' layers draw, and along the first axis.
        is_in_functions: Whether a `tf.function` draws. Its traces are then valid for one replica and one step only.
        unplaced: The draws that need the whole batch to match one device.
    """

    by_line: Mapping[Hashable, Placement] = dataclasses.field(default_factory=dict)
    by_layer: Mapping[Hashable, tuple[Placement, ...]] = dataclasses.field(default_factory=dict)
    is_implied: bool = False
    is_in_functions: bool = False
    unplaced: tuple[Unplaced, ...] = ()


IMPLIED = DrawPlan(is_implied=True)
