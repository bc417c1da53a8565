"""How is each change of a push written down? The ledger's book-keeping, without decisions.

Each method moves one push from one state to another, and everything that counts it along.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Callable

from tfdist_ext._src.parameter_server.update_policies.records import (
    AdmittedPush,
    Batch,
    Dispatch,
    DroppedPush,
    Verdict,
)
from tfdist_ext._src.parameter_server.update_policies.rule import Choice
from tfdist_ext._src.parameter_server.update_policies.state import PushRecord, State, Status
from tfdist_ext._src.parameter_server.update_policies.statistics import Statistics


class Accounts:
    """The pushes, and who counts them.

    Args:
        state: What rules see; changed here.
        push_every_steps: Batches of a push.
        clock: Gives seconds.

    Attributes:
        pushes: Every push that may be applied, or that a worker still computes.
        num_pushes: Pushes dispatched so far.
        statistics: Counts per worker.
        drops: The last thousand dropped pushes.
        num_drops: How many were dropped in all.
    """

    def __init__(self, state: State, push_every_steps: int, clock: Callable[[], float]):
        self.pushes: dict[int, PushRecord] = {}
        self.num_pushes = 0
        self.statistics = Statistics()
        self.drops: collections.deque[DroppedPush] = collections.deque(maxlen=1000)
        self.num_drops = 0
        self._state = state
        self._push_every_steps = push_every_steps
        self._clock = clock
        self._num_arrived = 0
        self._held: dict[int, int] = {}
        self._stream_indices: dict[int, set[int]] = {}

    def start(self, choice: Choice) -> Dispatch:
        """A worker starts on a push."""
        state, worker = self._state, self._state.workers[choice.worker]
        is_whole = choice.part is None
        batches = state.leases.take(choice.batch, self._push_every_steps) if is_whole else (choice.batch,)
        following = choice.following
        if following is None and is_whole and not state.leases.is_pool:
            following = Batch(choice.batch.shard, batches[-1].position + 1)
        refresh = choice.refresh or worker.cached_version is None
        if refresh:
            worker.cached_version, worker.num_batches_since_fetch = state.version, 0
        worker.num_batches_since_fetch += len(batches)
        assert worker.cached_version is not None
        stream_indices = self._stream_indices.setdefault(worker.cached_version, set())
        record = PushRecord(
            push_id=self.num_pushes,
            worker=choice.worker,
            incarnation=worker.incarnation,
            batches=batches,
            base_version=worker.cached_version,
            place=choice.place,
            round_place=choice.place,
            stream_index=_smallest_free(stream_indices)
            if choice.stream_index is None
            else choice.stream_index,
            dispatched_at=self._clock(),
            leases=state.leases,
        )
        record.part = choice.part
        self.num_pushes += 1
        stream_indices.add(record.stream_index)
        self.pushes[record.push_id] = worker.computing = record
        state.changed(choice.worker)
        state.mark(record, Status.IN_FLIGHT)
        statistics = self.statistics.of(choice.worker)
        statistics.dispatched += 1
        if worker.idle_since is not None:
            statistics.waited_seconds += record.dispatched_at - worker.idle_since
            worker.idle_since = None
        return Dispatch(
            record.push_id,
            choice.worker,
            batches,
            record.base_version,
            choice.place,
            record.stream_index,
            refresh,
            choice.part,
            following,
        )

    def arrive(self, record: PushRecord, rows: int) -> None:
        """A push has come; its worker is free."""
        for batch in record.batches:
            record.leases.confirm(batch)
        now = self._clock()
        record.rows, record.seconds = rows, now - record.dispatched_at
        if rows:
            self._state.speeds.note(record.worker, record.seconds, rows, now)
        if record.status is Status.IN_FLIGHT:
            record.order = self._num_arrived
            self._state.mark(record, Status.ARRIVED)
            self._num_arrived += 1
        elif record.status is Status.DROPPED:
            self.statistics.of(record.worker).rows_dropped += rows
        worker = self.release(record)
        worker.idle_since = now

    def release(self, record: PushRecord):
        """The worker of a push computes no more; a push whose fate was known before is forgotten.

        Returns:
            The worker's record.
        """
        worker = self._state.workers[record.worker]
        assert worker.computing is record
        worker.computing = None
        self._state.changed(record.worker)
        if record.push_id not in self._state.unapplied:
            del self.pushes[record.push_id]
        return worker

    def truncate(self, record: PushRecord, num_batches: int) -> None:
        """All but the first batches of a push turned out not to exist."""
        if record.status is Status.IN_FLIGHT:
            for batch in record.leased[num_batches:]:
                record.leases.discard(batch)
        if num_batches > 0:
            record.batches = record.batches[:num_batches]
            return
        statistics = self.statistics.of(record.worker)
        if record.status is Status.DROPPED:
            # It was counted before anybody knew.
            statistics.dropped -= 1
        if record.status in (Status.IN_FLIGHT, Status.DROPPED):
            statistics.ran_out += 1
            self._settle_as(record, Status.VOID)
        self.release(record)

    def drop(self, record: PushRecord, reason: str, read_again: bool) -> None:
        """A push will not be applied."""
        statistics = self.statistics.of(record.worker)
        statistics.dropped += 1
        if record.has_arrived:
            statistics.rows_dropped += record.rows
        for batch in record.leased:
            (record.leases.give_back if read_again else record.leases.drop)(batch)
        record.reason = reason
        self._settle_as(record, Status.DROPPED)
        self.num_drops += 1
        self.drops.append(
            DroppedPush(
                record.worker,
                record.push_id,
                record.batches,
                record.base_version,
                self._state.version,
                reason,
                read_again,
            )
        )

    def lose(self, record: PushRecord, reason: str) -> None:
        """A push is gone; its batches are read again."""
        self.statistics.of(record.worker).lost += 1
        for batch in record.leased:
            record.leases.give_back(batch)
        record.reason = reason
        self._settle_as(record, Status.LOST)

    def lose_all_of(self, worker: int) -> None:
        """All that a worker computes and holds is gone; what is being applied is not decided here."""
        for record in list(self._state.unapplied.values()):
            if record.worker == worker and record.status is not Status.APPLYING:
                self.lose(record, f"worker {worker} was lost")
        computing = self._state.workers[worker].computing
        if computing is not None:
            self.pushes.pop(computing.push_id, None)

    def apply(self, record: PushRecord) -> None:
        """A push is part of the update that leads from the current version to the next."""
        statistics = self.statistics.of(record.worker)
        statistics.applied += 1
        statistics.rows_applied += record.rows
        statistics.ages[self._state.version - record.base_version] += 1
        is_first_part = record.part is not None and not record.part.start
        for batch in record.leases.take(record.batches[0]) if is_first_part else record.leased:
            record.leases.apply(batch)
        self._settle_as(record, Status.APPLIED)

    def forget_stream_indices(self) -> None:
        """Keeps the numbers of those versions only that a push can still have as its base, now and then."""
        if len(self._stream_indices) <= 2 * len(self._state.workers) + 16:
            return
        bases = {self._state.version, *(worker.cached_version for worker in self._state.workers.values())}
        for base in [base for base in self._stream_indices if base not in bases]:
            del self._stream_indices[base]

    def count_held(self) -> None:
        """Counts the pushes held now."""
        held = self._state.held_by_worker
        if held != self._held:
            for worker, _ in held.items() ^ self._held.items():
                self.statistics.of(worker).held = held.get(worker, 0)
            self._held = dict(held)

    def verdict(self, record: PushRecord) -> Verdict:
        """What has become of a push that came."""
        if record.status is Status.ADMITTED:
            return Verdict("admitted")
        if record.status is Status.HELD:
            return Verdict("held", "it may not be applied yet")
        return Verdict("dropped", record.reason)

    def admitted(self, record: PushRecord) -> AdmittedPush:
        """A push as part of the step that is applied now."""
        return AdmittedPush(
            push_id=record.push_id,
            worker=record.worker,
            batches=record.batches,
            base_version=record.base_version,
            place=record.round_place,
            stream_index=record.stream_index,
            staleness=self._state.version - record.base_version,
            rows=record.rows,
        )

    def _settle_as(self, record: PushRecord, status: Status) -> None:
        self._state.mark(record, status)
        if status in (Status.VOID, Status.LOST):
            # Nothing comes of what it drew: the next push draws it, as one device would.
            self._stream_indices.get(record.base_version, set()).discard(record.stream_index)
        if self._state.workers[record.worker].computing is not record:
            self.pushes.pop(record.push_id, None)


def _smallest_free(numbers: set[int]) -> int:
    return next(number for number in itertools.count() if number not in numbers)
