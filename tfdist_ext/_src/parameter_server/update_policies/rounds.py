"""Which pushes make a round? The rule of `Synchronous`.

Round t opens at version t with N places. Place k takes one push a round, of a batch of the shards that belong to
worker k; a dead worker's place and batch go to a live one, who may then fill several places, one after the
other; a slow worker's do not. When the quorum is there, its pushes are summed in the order of their places, and
round t + 1 opens.

Without backup workers a round therefore holds the same batches in the same places whoever died, and its sum is
the same to the last bit. With backup workers, batches that came back fill any place, and so do all
batches of a pool.

References:
    J. Chen, X. Pan, R. Monga, S. Bengio, R. Jozefowicz, "Revisiting Distributed Synchronous SGD",
    arXiv:1604.00981, 2016.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from tfdist_ext._src.parameter_server.update_policies.messages import name_batches, name_workers
from tfdist_ext._src.parameter_server.update_policies.records import Batch
from tfdist_ext._src.parameter_server.update_policies.rule import Choice, Drop
from tfdist_ext._src.parameter_server.update_policies.state import PushRecord, State, Status


class RoundRule:
    """Gathers a quorum for each step; see the module.

    The quorum is num_workers - num_backup_workers, but never more than the pushes that can still fill different
    places: the data may be at its end. With fewer live workers than that, `too_few_workers` decides:

    - "wait": the live ones fill the places of the dead in turn; training waits only if nobody is live;
    - "shrink": a round takes one push of each live worker;
    - "fail": the ledger raises.

    Args:
        num_workers: N, the number of places.
        num_backup_workers: Slots a round may do without.
        max_staleness: Age in steps up to which a late push fills a place of a later round.
        too_few_workers: "wait", "shrink" or "fail".
    """

    needs_fresh_variables = True

    def __init__(self, num_workers: int, num_backup_workers: int, max_staleness: int, too_few_workers: str):
        self._num_places, self._places = num_workers, frozenset(range(num_workers))
        self._quorum = num_workers - num_backup_workers
        self._max_staleness = max_staleness
        self._shrinks = too_few_workers == "shrink"
        # Else each batch keeps its place, and a round its batches.
        self._any_place = num_backup_workers > 0 or self._shrinks

    def begin_epoch(self, state: State) -> None:
        """Nothing to reset: a round is what the state says."""

    def num_needed(self, state: State) -> int:
        """The quorum."""
        return self._quorum

    def choices(self, state: State) -> Iterator[Choice]:
        """Fills the empty places of the open round with the free workers."""
        if state.applying or self._has_quorum(state) or state.num_taken() == self._num_places:
            return
        taken = state.taken()
        orphans = state.without_worker(self._places - taken)
        # Without a place that nobody owns there is work only for those whose own is empty.
        for worker in [worker for worker in state.free() if orphans or worker not in taken]:
            found = self._place(state, worker, orphans)
            if found is not None:
                place, batch = found
                following = None if self._takes_from_pool(state) else Batch(batch.shard, batch.position + 1)
                yield Choice(worker, batch, place=place, stream_index=place, following=following)

    def readers(self, state: State) -> list[int]:
        """See `ReservingRule`."""
        return state.live() if self._takes_from_pool(state) else []

    def _takes_from_pool(self, state: State) -> bool:
        return state.leases.is_pool and self._quorum < self._num_places

    def settle(self, state: State) -> list[Drop]:
        """Admits the pushes that fill a place, holds the others, drops those too old for this round."""
        if state.applying:
            for record in state.with_status(Status.ARRIVED):
                state.mark(record, Status.HELD)
            return []
        # Bases grow in order of dispatch: the oldest come first.
        old = itertools.takewhile(
            lambda record: state.version - record.base_version > self._max_staleness,
            state.unapplied.values(),
        )
        drops = [Drop(record, f"late: step {record.base_version} was applied without it") for record in old]
        too_old = {drop.record.push_id for drop in drops}
        arrived = state.with_status(Status.ARRIVED, Status.HELD)
        for record in sorted(arrived, key=lambda record: (record.base_version, record.order)):
            if record.push_id in too_old:
                continue
            place = None if self._has_quorum(state) else self._place_of(record, state)
            if place is not None:
                record.round_place = place
            state.mark(record, Status.HELD if place is None else Status.ADMITTED)
        return drops

    def next_apply(self, state: State) -> list[PushRecord]:
        """The admitted pushes in place order, once they are a quorum."""
        if state.num_with_status(Status.ADMITTED) and (self._has_quorum(state) or not self._can_grow(state)):
            return sorted(state.with_status(Status.ADMITTED), key=lambda record: record.round_place)
        return []

    def on_applied(self, state: State, records: list[PushRecord]) -> None:
        """Nothing to count: `settle` opens the next round."""

    def give_up(self, state: State) -> list[Drop]:
        """None: a push is too late when its round is over, and `settle` sees that."""
        return []

    def waiting_for(self, state: State) -> str:
        """Names the workers of the places that are missing."""
        admitted = state.with_status(Status.ADMITTED)
        sentence = f"Step {state.version} has {len(admitted)} of {self._size(state)} pushes"
        flying = state.with_status(Status.IN_FLIGHT)
        if flying:
            names = ", ".join(f"worker {record.worker} ({name_batches(record)})" for record in flying)
            return f"{sentence}; it waits for {names}."
        late = [worker for worker in state.live() if state.workers[worker].computing is not None]
        if late:
            return f"{sentence}; it waits for {name_workers(late)}, busy with pushes that came too late."
        return f"{sentence}; the next ones can be dispatched."

    def _size(self, state: State) -> int:
        return min(self._quorum, len(state.live())) if self._shrinks else self._quorum

    def _has_quorum(self, state: State) -> bool:
        return state.num_with_status(Status.ADMITTED) >= max(1, self._size(state))

    def _can_grow(self, state: State) -> bool:
        """Whether one more place of the open round may still be filled, now or by who is busy."""
        if state.is_awaited():
            return True
        flying = state.with_status(Status.IN_FLIGHT)
        if any(self._place_of(record, state) is not None for record in flying):
            return True
        active, orphans = state.live(), state.without_worker(self._places)
        if not active and not self._shrinks:
            # Whoever comes next may go on with this round.
            return state.leases.has_unread
        return any(
            self._place(state, worker, orphans) is not None
            for worker in active
            if state.workers[worker].computing not in flying
        )

    def _takes_part(self, state: State, worker: int) -> bool:
        """Whether a place of the open round is filled by a worker, or will be."""
        flying = (one for one in state.with_status(Status.IN_FLIGHT) if one.base_version == state.version)
        return any(one.worker == worker for one in [*state.with_status(Status.ADMITTED), *flying])

    def _place_of(self, record: PushRecord, state: State) -> int | None:
        """The place a push fills in the open round; one that comes late takes its worker's place if it can."""
        if record.base_version == state.version:
            return None if state.is_taken(record.place) else record.place
        own = [record.worker] if record.worker < self._num_places else []
        return next((place for place in [*own, record.place] if not state.is_taken(place)), None)

    def _place(self, state: State, worker: int, orphans: list[int]) -> tuple[int, Batch] | None:
        """The place a worker fills next in the open round, and with which batch; None if there is nothing."""
        own = [worker] if worker < self._num_places and not state.is_taken(worker) else []
        if self._shrinks and self._takes_part(state, worker):
            return None
        places = [*own, *(place for place in orphans if not state.is_taken(place))]
        if self._shrinks:
            places = places[:1]
        if not places:
            return None
        if self._takes_from_pool(state):
            batch = state.leases.peek(worker)
            return None if batch is None else (places[0], batch)
        pending, fresh = state.leases.pending(), state.leases.fresh(worker)
        behind = state.leases.behind(worker)
        # Its own place first, then whatever of the queue has its place open, then what it reads itself.
        for batch in [
            *(batch for batch in pending if batch.shard % self._num_places in own),
            *pending,
            *([] if behind is None else [behind]),
            *fresh,
        ]:
            if batch.shard % self._num_places in places:
                return batch.shard % self._num_places, batch
            if self._any_place and (self._shrinks or batch in pending or batch == behind):
                return places[0], batch
        return None
