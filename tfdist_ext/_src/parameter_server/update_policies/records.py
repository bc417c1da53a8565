"""What does the ledger tell the engine? Plain, immutable answers."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple


class Batch(NamedTuple):
    """The position-th batch (from 0) of a shard; its global index is position * num_shards + shard."""

    shard: int
    position: int


WHOLE = 1 << 20


class Part(NamedTuple):
    """A range of the examples of a batch, on a scale from 0 to `WHOLE`."""

    start: int
    stop: int


@dataclasses.dataclass(frozen=True)
class Dispatch:
    """A worker starts to compute a push now.

    Attributes:
        push_id: Number of the push, from 0.
        worker: Who computes it.
        batches: Consecutive batches of the pool, or of one shard; the first one may turn out not to exist.
        base_version: Version of the variables it is computed on.
        place: Place of the round; 0 where there are no rounds.
        stream_index: (base_version, stream_index) names a stream of random numbers. It is the place where there are
            rounds, else the smallest number that no other push of this base version has.
        refresh: True if the worker fetches the variables, False if it computes on those it has.
        part: The part of its one batch that it covers, or None for whole batches.
        following: The worker's next batch, which it may prepare meanwhile; or None.
    """

    push_id: int
    worker: int
    batches: tuple[Batch, ...]
    base_version: int
    place: int
    stream_index: int
    refresh: bool
    part: Part | None = None
    following: Batch | None = None


@dataclasses.dataclass(frozen=True)
class Verdict:
    """What becomes of a push that arrived.

    Attributes:
        outcome: "admitted": it is applied next, keep it. "held": it may be applied later, keep it.
            "dropped": forget it.
        reason: Why, in a few words; empty if admitted.
    """

    outcome: str
    reason: str = ""


@dataclasses.dataclass(frozen=True)
class AdmittedPush:
    """One push of a step.

    Attributes:
        push_id: Number of the push.
        worker: Who computed it, and keeps its tensors.
        batches: The batches that exist.
        base_version: Version it was computed on.
        place: Place it fills in this step.
        stream_index: As in its `Dispatch`.
        staleness: Version of the step minus base version.
        rows: Rows of its batches.
    """

    push_id: int
    worker: int
    batches: tuple[Batch, ...]
    base_version: int
    place: int
    stream_index: int
    staleness: int
    rows: int


@dataclasses.dataclass(frozen=True)
class Apply:
    """One step: sum these pushes in this order, and update once.

    Attributes:
        version: Version of the variables before.
        pushes: In place order.
        factor: Factor of the learning rate.
        unused: The IDs of the step's other pushes, whose parts of the batch have no examples.
    """

    version: int
    pushes: tuple[AdmittedPush, ...]
    factor: float
    unused: tuple[int, ...] = ()


@dataclasses.dataclass(frozen=True)
class DroppedPush:
    """A push that was not applied by decision of the policy.

    Attributes:
        worker: Who computed it, or still does.
        push_id: Number of the push.
        batches: Its batches.
        base_version: Version it was computed on.
        version: Version when it was dropped.
        reason: Why, in a few words.
        requeued: True if its batches are read again.
    """

    worker: int
    push_id: int
    batches: tuple[Batch, ...]
    base_version: int
    version: int
    reason: str
    requeued: bool


@dataclasses.dataclass
class Shard:
    """Where reading stands in one shard; `confirmed` is one more than the highest position known to exist."""

    position: int = 0
    end: int | None = None
    holder: int | None = None
    confirmed: int = 0
    num_applied: int = 0
    num_dropped: int = 0

    @property
    def finished(self) -> bool:
        """True once its last batch was taken."""
        return self.end is not None and self.position >= self.end
