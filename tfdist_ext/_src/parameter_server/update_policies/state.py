"""What does a rule see when it decides?

Plain records. The ledger alone changes them; a rule reads them, and may `mark` an arrived push as ADMITTED or
HELD, and set its `round_place`.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
import heapq
import math
import time
from collections.abc import Callable, Mapping

from tfdist_ext._src.parameter_server.update_policies.leases import Leases
from tfdist_ext._src.parameter_server.update_policies.records import Batch, Part
from tfdist_ext._src.parameter_server.update_policies.speeds import Speeds


class Status(enum.Enum):
    """Where a push is; the last four are final."""

    IN_FLIGHT = "in flight"
    ARRIVED = "arrived, not judged yet"
    HELD = "held until it may be applied"
    ADMITTED = "to be applied next"
    APPLYING = "being applied"
    APPLIED = "applied"
    DROPPED = "dropped"
    LOST = "lost"
    VOID = "of a batch that does not exist"


_FINAL = (Status.APPLIED, Status.DROPPED, Status.LOST, Status.VOID)


@dataclasses.dataclass(eq=False)
class PushRecord:
    """The life of one push.

    Attributes:
        push_id: Counts dispatches from 0.
        worker: Who computes it.
        incarnation: How often that worker had joined.
        batches: Consecutive batches of the pool, or of one shard.
        base_version: Version of the variables it is computed on.
        place: Place of the round it was dispatched for; 0 where there are no rounds.
        round_place: Place it fills; differs from `place` if it came a round late.
        stream_index: The smallest number that no other push of the same base version had.
        dispatched_at: On the ledger's clock, in seconds.
        leases: Where the batches come from.
        status: Where it is.
        order: Number of pushes that arrived before it.
        rows: Rows, once it arrived.
        reason: Why it was dropped or lost.
        part: The part of its one batch that it covers, or None for whole batches.
        seconds: The time from its dispatch to its arrival.
    """

    push_id: int
    worker: int
    incarnation: int
    batches: tuple[Batch, ...]
    base_version: int
    place: int
    round_place: int
    stream_index: int
    dispatched_at: float
    leases: Leases
    status: Status = Status.IN_FLIGHT
    order: int = -1
    rows: int = 0
    reason: str = ""
    part: Part | None = dataclasses.field(default=None, init=False)
    seconds: float = dataclasses.field(default=0.0, init=False)

    @property
    def leased(self) -> tuple[Batch, ...]:
        """The batches that it has in flight. A divided batch is unread until it is applied."""
        return self.batches if self.part is None else ()

    @property
    def has_arrived(self) -> bool:
        """True if it came, and nothing has been decided for good."""
        return self.status in (Status.ARRIVED, Status.HELD, Status.ADMITTED)


@dataclasses.dataclass(eq=False)
class WorkerRecord:
    """What is known of one worker.

    Attributes:
        live: False before it joined and after it was lost.
        incarnation: How often it has joined.
        computing: The push it works on, whatever has been decided about that push since.
        cached_version: Version of the variables the worker has, None if it has none.
        num_batches_since_fetch: Batches computed on them.
        idle_since: When its last push came, None once it has the next one.
    """

    live: bool = False
    incarnation: int = 0
    computing: PushRecord | None = None
    cached_version: int | None = None
    num_batches_since_fetch: int = 0
    idle_since: float | None = None


@dataclasses.dataclass(eq=False)
class State:
    """All that a decision may depend on.

    Attributes:
        leases: The batches of the open epoch.
        num_workers: Number of workers at the start, the number of places of a round.
        fetch_every_steps: Batches a worker may compute on one copy of the variables.
        version: Updates applied so far.
        steps_left: Updates that may still be applied in this epoch, the one being applied included; infinity
            if only the data ends it.
        workers: Every worker ever seen, in the order of their indices.
        unapplied: Every push that may still be applied, in order of dispatch.
        applying: The pushes being applied, empty if none is.
        speeds: How long the workers take.
        clock: Returns seconds.
    """

    leases: Leases
    num_workers: int
    fetch_every_steps: int = 1
    version: int = 0
    steps_left: float = math.inf
    workers: dict[int, WorkerRecord] = dataclasses.field(default_factory=dict)
    unapplied: dict[int, PushRecord] = dataclasses.field(default_factory=dict)
    applying: list[PushRecord] = dataclasses.field(default_factory=list)
    speeds: Speeds = dataclasses.field(default_factory=Speeds, init=False)
    clock: Callable[[], float] = dataclasses.field(default_factory=lambda: time.monotonic, init=False)
    _by_status: dict[Status, dict[int, PushRecord]] = dataclasses.field(
        default_factory=lambda: collections.defaultdict(dict)
    )
    # How many pushes of each state have a base version.
    _bases: dict[Status, collections.Counter[int]] = dataclasses.field(
        default_factory=lambda: collections.defaultdict(collections.Counter)
    )
    # Order and id of admitted pushes, a heap, and of some that are admitted no more.
    _admitted: list[tuple[int, int]] = dataclasses.field(default_factory=list)
    _live: set[int] = dataclasses.field(default_factory=set)
    _free: set[int] = dataclasses.field(default_factory=set)
    # How many pushes take a place of the round of a version; admitted ones that of whatever round is open (None).
    _taken: dict[int | None, collections.Counter[int]] = dataclasses.field(
        default_factory=lambda: collections.defaultdict(collections.Counter)
    )
    _held: dict[int, int] = dataclasses.field(default_factory=dict, init=False)

    def mark(self, record: PushRecord, status: Status) -> None:
        """Moves a push to another state; it is unapplied until that one is final.

        A push keeps its `round_place` while it is in flight or admitted.
        """
        if self._by_status[record.status].pop(record.push_id, None) is not None:
            self._count(record, -1)
        record.status = status
        if status in _FINAL:
            self.unapplied.pop(record.push_id, None)
        else:
            self.unapplied[record.push_id] = self._by_status[status][record.push_id] = record
            self._count(record, 1)
        if status is Status.ADMITTED:
            self._note_admitted(record)

    def _note_admitted(self, record: PushRecord) -> None:
        admitted = self._by_status[Status.ADMITTED]
        if len(self._admitted) > 2 * len(admitted) + 64:  # Nobody asked for the first one for long.
            self._admitted = [(one.order, one.push_id) for one in admitted.values()]
            heapq.heapify(self._admitted)
        heapq.heappush(self._admitted, (record.order, record.push_id))

    def _count(self, record: PushRecord, change: int) -> None:
        bases = self._bases[record.status]
        bases[record.base_version] += change
        if not bases[record.base_version]:
            del bases[record.base_version]
        if record.status is Status.HELD and (count := self._held.pop(record.worker, 0) + change):
            self._held[record.worker] = count
        if record.status not in (Status.IN_FLIGHT, Status.ADMITTED):
            return
        round_ = record.base_version if record.status is Status.IN_FLIGHT else None
        places = self._taken[round_]
        places[record.round_place] += change
        if not places[record.round_place]:
            del places[record.round_place]
            if not places:
                del self._taken[round_]

    @property
    def held_by_worker(self) -> Mapping[int, int]:
        """The number of held pushes of each worker that has any."""
        return self._held

    def is_awaited(self) -> bool:
        """Whether somebody computes a push on the present version."""
        return self.version in self._taken

    def is_taken(self, place: int) -> bool:
        """Whether a push fills a place of the open round, or somebody computes one for it."""
        return any(place in self._taken.get(round_, ()) for round_ in (None, self.version))

    def num_taken(self) -> int:
        """The number of those places."""
        admitted, flying = self._taken.get(None), self._taken.get(self.version)
        both = admitted.keys() & flying.keys() if admitted and flying else ()
        return len(admitted or ()) + len(flying or ()) - len(both)

    def taken(self) -> set[int]:
        """The places for which `is_taken` is true."""
        return {*self._taken.get(None, ()), *self._taken.get(self.version, ())}

    def changed(self, worker: int) -> None:
        """Notes who is there and free; call it after every change of a worker's record."""
        record = self.workers[worker]
        (self._live.add if record.live else self._live.discard)(worker)
        is_free = record.live and record.computing is None
        (self._free.add if is_free else self._free.discard)(worker)

    def live(self) -> list[int]:
        """The workers that can be given work, now or later."""
        return sorted(self._live)

    def without_worker(self, places: frozenset[int]) -> list[int]:
        """Those of some places whose worker, the one of that index, is not there."""
        return sorted(places - self._live)

    def free(self) -> list[int]:
        """The live workers that compute nothing."""
        return sorted(self._free)

    def idle(self) -> list[int]:
        """The free workers that do not wait for a push of theirs to be applied."""
        waiting = {record.worker for record in self.with_status(Status.ADMITTED, Status.APPLYING)}
        return [index for index in self.free() if index not in waiting]

    def with_status(self, *statuses: Status) -> list[PushRecord]:
        """The unapplied pushes in one of these states, in the order in which they came into it."""
        return [record for status in statuses for record in self._by_status[status].values()]

    def first_admitted(self) -> PushRecord | None:
        """The admitted push that arrived first."""
        admitted = self._by_status[Status.ADMITTED]
        while self._admitted and self._admitted[0][1] not in admitted:
            heapq.heappop(self._admitted)
        return admitted[self._admitted[0][1]] if self._admitted else None

    def bases(self, *statuses: Status) -> set[int]:
        """The base versions of the unapplied pushes in one of these states."""
        return {base for status in statuses for base in self._bases[status]}

    def num_with_status(self, status: Status) -> int:
        """How many pushes are in this state."""
        return len(self._by_status[status])

    def has_room(self) -> bool:
        """Whether one more push can be applied within the epoch, at one push a step."""
        return len(self.unapplied) < self.steps_left

    def base_for(self, worker: int) -> tuple[int, bool]:
        """The version a worker would compute on now, and whether it has to fetch the variables for that."""
        record = self.workers[worker]
        if record.cached_version is None or record.num_batches_since_fetch >= self.fetch_every_steps:
            return self.version, True
        return record.cached_version, False
