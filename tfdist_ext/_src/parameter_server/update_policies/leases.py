"""Which batch does a worker read next, so that each is used exactly once?

The dataset is cut into shards; a shard is leased to one worker, who reads its batches in order. A batch is at
any time exactly one of unread, in flight, applied or dropped, and what was lost on its way is unread again:
it waits in a queue that is served before fresh batches, to whoever is free.

If the shards are every n-th batch of one dataset, they can be one *pool*: a free worker then takes the first unread
batch of any shard. A batch of a pool can be *reserved* for a worker, which prepares it while it computes another.

A lease is about who reads on, not about where an iterator stands: the caller knows from (worker, shard,
position) whether the worker's own iterator is there already or has to be opened at that position.
"""

from __future__ import annotations

import bisect
from collections.abc import Collection, Sequence
from typing import Any

from tfdist_ext._src.parameter_server.update_policies.exceptions import ShardMismatch
from tfdist_ext._src.parameter_server.update_policies.records import Batch, Shard


class Leases:
    """The reading positions of all shards, and who reads them.

    Shard i belongs to worker i modulo the number of workers, and is leased to it whenever that worker is
    live. Otherwise it is leased to the live worker with the least left to read, and moves to a worker that
    has nothing left.

    Args:
        num_shards: Number of shards, at least 1.
        lengths: Number of batches of each shard, or None for a shard whose end is not known before it is
            found. None: no length is known.
        most_ahead: Batches by which the reading of one shard may be ahead of that of another before an idle worker
            helps with the one that is behind. None: any number.
        is_pool: Whether the batches are one pool.
        looks_ahead: Whether workers prepare their next batches of that pool.
    """

    def __init__(
        self,
        num_shards: int,
        lengths: Sequence[int | None] | None = None,
        most_ahead: int | None = None,
        *,
        is_pool: bool = False,
        looks_ahead: bool = False,
    ):
        if num_shards < 1:
            raise ValueError(f"Argument `num_shards` must be at least 1; received {num_shards}. Try 1.")
        if lengths is not None and len(lengths) != num_shards:
            raise ValueError(
                f"Argument `lengths` must have one entry per shard; received {len(lengths)} for {num_shards} "
                "shards. Try None for a shard of unknown length."
            )
        if any(length is not None and length < 0 for length in lengths or ()):
            raise ValueError(f"Argument `lengths` must not be negative; received {lengths}. Try None.")
        self._most_ahead, self.is_pool, self.looks_ahead = most_ahead, is_pool, is_pool and looks_ahead
        self._reserved: dict[int, tuple[Batch, ...]] = {}
        self._head = 0  # No lower batch of a pool is fresh.
        self._shards = [Shard(end=lengths[shard] if lengths else None) for shard in range(num_shards)]
        self._pending: list[int] = []
        self._in_flight: set[Batch] = set()
        # Dropped before anybody knew whether they exist; beyond an end found later they never did.
        self._doubtful: set[Batch] = set()
        self._live: list[int] = []
        self._num_workers = num_shards
        self._held: dict[int, list[int]] = {}

    @property
    def num_shards(self) -> int:
        """Number of shards."""
        return len(self._shards)

    @property
    def has_unread(self) -> bool:
        """True while a batch is unread, or may be because the end of a shard is not known yet."""
        return bool(self._pending or self._reserved) or not all(shard.finished for shard in self._shards)

    @property
    def num_fresh(self) -> int | None:
        """Batches that nobody has taken or reserved yet, if that is known."""
        left = [shard.end - shard.position for shard in self._shards if shard.end is not None]
        return sum(left) if len(left) == self.num_shards else None

    @property
    def num_applied(self) -> int:
        """Batches applied."""
        return sum(shard.num_applied for shard in self._shards)

    @property
    def num_dropped(self) -> int:
        """Batches dropped for good."""
        return sum(shard.num_dropped for shard in self._shards)

    @property
    def in_flight(self) -> frozenset[Batch]:
        """Batches handed out and neither applied, nor dropped, nor given back."""
        return frozenset(self._in_flight)

    def end_of(self, shard: int) -> int | None:
        """The number of batches of a shard, or None where it is not known yet."""
        return self._shards[shard].end

    def index(self, batch: Batch) -> int:
        """The global index of a batch."""
        return batch.position * self.num_shards + batch.shard

    def pending(self) -> list[Batch]:
        """The batches that came back unused, lowest global index first."""
        return [self._batch(index) for index in self._pending]

    def lowest(self) -> Batch | None:
        """The unread batch of lowest global index, regardless of which worker may read it."""
        return self._lowest(*(self.index(batches[0]) for batches in self._reserved.values()))

    def _lowest(self, *others: int) -> Batch | None:
        lowest = min([*self._pending[:1], *self._heads(), *others], default=None)
        return None if lowest is None else self._batch(lowest)

    def _heads(self) -> list[int]:
        """Returns the index of the next batch of each unfinished shard, or only the lowest for a pool."""
        if not self.is_pool:
            shards = enumerate(self._shards)
            return [
                shard.position * self.num_shards + number for number, shard in shards if not shard.finished
            ]
        while (batch := self._batch(self._head)).position < self._shards[batch.shard].position:
            self._head += 1
        return [] if self._is_beyond_end(batch) else [self._head]

    def fresh(self, worker: int) -> list[Batch]:
        """The next batch of each unfinished shard leased to a worker, lowest global index first."""
        batches = [Batch(shard, self._shards[shard].position) for shard in self._held.get(worker, ())]
        return sorted(batches, key=self.index)

    def readers(self) -> set[int]:
        """The workers that have an unfinished shard, or a batch of the pool to take."""
        if self.is_pool:
            return set(self._reserved if self._lowest() is None else self._live)
        return {worker for worker, shards in self._held.items() if shards}

    def peek(self, worker: int) -> Batch | None:
        """The batch a free worker should take: the first of the queue, else one that is behind, else of its own."""
        if self.is_pool:
            own = self.reserved_for(worker)
            return self._lowest() if own is None else self._batch(min([self.index(own), *self._pending[:1]]))
        if self._pending:
            return self._batch(self._pending[0])
        shards = self._held.get(worker)
        if not shards:
            return None
        if len(shards) == 1 and self._most_ahead is None:
            return Batch(shards[0], self._shards[shards[0]].position)
        return self.behind(worker) or self.fresh(worker)[0]

    def behind(self, worker: int) -> Batch | None:
        """The next batch of a shard of somebody else that is too far behind what a worker would read."""
        own = next(iter(self.fresh(worker)), None)
        if self._most_ahead is None or own is None:
            return None
        unfinished = [
            (shard.position, number) for number, shard in enumerate(self._shards) if not shard.finished
        ]
        position, number = min(unfinished)
        return Batch(number, position) if own.position - position >= self._most_ahead else None

    def take(self, first: Batch, num_batches: int = 1) -> tuple[Batch, ...]:
        """Marks a batch, and those that follow it in the pool or in its shard, as in flight.

        Args:
            first: A batch of the queue, the first of a reservation, or the next one of a shard.
            num_batches: Batches to take at most; fewer where the queue or the shard has no more.

        Returns:
            The consecutive batches.
        """
        holder = next((worker for worker, batches in self._reserved.items() if batches[0] == first), None)
        taken = self._remove(first, num_batches) if holder is None else self._reserved.pop(holder)
        self._in_flight.update(taken)
        return taken

    def _remove(self, first: Batch, num_batches: int) -> tuple[Batch, ...]:
        start, step = self.index(first), 1 if self.is_pool else self.num_shards
        pending = start in self._pending
        taken: list[Batch] = []
        for index in range(start, start + num_batches * step, step):
            batch = self._batch(index)
            shard = self._shards[batch.shard]
            if pending and index in self._pending:
                self._pending.remove(index)
            elif pending or shard.finished or shard.position != batch.position:
                break
            else:
                shard.position += 1
            taken.append(batch)
        if not taken:
            raise ValueError(
                f"{first} is not unread; the shard is at position {self._shards[first.shard].position}."
            )
        if any(self._shards[batch.shard].finished for batch in taken):
            self._lease()
        return tuple(taken)

    def reserved_for(self, worker: int) -> Batch | None:
        """The first batch that is reserved for a worker."""
        return self._reserved[worker][0] if worker in self._reserved else None

    def lacking_reservation(self, workers: Collection[int]) -> list[int]:
        """Those of some workers that have no reserved batch, if there is one to reserve."""
        return [] if self._lowest() is None else sorted(set(workers) - self._reserved.keys())

    def reserve(self, worker: int, num_batches: int) -> None:
        """Reserves the next batches of the pool, if there are any, for a worker that has none. They stay unread."""
        if (first := self._lowest()) is not None:
            self._reserved[worker] = self._remove(first, num_batches)

    def cancel_reservations(self, workers: Collection[int] | None = None) -> bool:
        """Queues the batches that are reserved for some workers, by default all. Returns whether there were any."""
        cancelled = [worker for worker in self._reserved if workers is None or worker in workers]
        for worker in cancelled:
            self._pending = sorted([*self._pending, *map(self.index, self._reserved.pop(worker))])
        return bool(cancelled)

    def confirm(self, batch: Batch) -> None:
        """Notes that a batch exists: its rows have been computed.

        Raises:
            ShardMismatch: If another reading of the shard has ended before it.
        """
        shard = self._shards[batch.shard]
        if shard.end is not None and batch.position >= shard.end:
            raise ShardMismatch(batch.shard, shard.end, batch.position)
        shard.confirmed = max(shard.confirmed, batch.position + 1)
        self._doubtful.discard(batch)

    def apply(self, batch: Batch) -> None:
        """A batch in flight is applied."""
        self._in_flight.remove(batch)
        self._shards[batch.shard].num_applied += 1

    def drop(self, batch: Batch) -> None:
        """A batch in flight is dropped for good."""
        self._in_flight.remove(batch)
        if not self._is_beyond_end(batch):
            self._shards[batch.shard].num_dropped += 1
            if batch.position >= self._shards[batch.shard].confirmed:
                self._doubtful.add(batch)

    def give_back(self, batch: Batch) -> None:
        """A batch in flight is unread again."""
        self._in_flight.remove(batch)
        if not self._is_beyond_end(batch):
            bisect.insort(self._pending, self.index(batch))

    def discard(self, batch: Batch) -> None:
        """A batch in flight turned out not to exist; call `exhausted` first."""
        self._in_flight.remove(batch)

    def exhausted(self, shard: int, at_position: int) -> None:
        """A reader found no batch at this position: the shard ends there, or before.

        Batches beyond that other workers have in flight stay so until each worker reports its own.

        Raises:
            ShardMismatch: If a batch at this position or later has been read before.
        """
        end = self.index(Batch(shard, at_position))
        for number in range(self.num_shards) if self.is_pool else [shard]:
            self._end(number, len(range(number, end, self.num_shards)))

    def _end(self, shard: int, at_position: int) -> None:
        accounts = self._shards[shard]
        if accounts.confirmed > at_position:
            raise ShardMismatch(shard, at_position, accounts.confirmed - 1)
        if accounts.end is None or at_position < accounts.end:
            accounts.end = at_position
            accounts.position = min(accounts.position, at_position)
            self._pending = [index for index in self._pending if not self._is_beyond_end(self._batch(index))]
            self._reserved = {
                worker: existing
                for worker, batches in self._reserved.items()
                if (existing := tuple(batch for batch in batches if not self._is_beyond_end(batch)))
            }
            for batch in [batch for batch in self._doubtful if self._is_beyond_end(batch)]:
                self._doubtful.remove(batch)
                accounts.num_dropped -= 1
            self._lease()

    def set_workers(self, live: Collection[int], num_workers: int) -> None:
        """Leases the shards to the workers that are there.

        Args:
            live: The workers that may read.
            num_workers: How many workers share the dataset: shard i belongs to worker i % num_workers.
        """
        self._live, self._num_workers = sorted(live), num_workers
        self.cancel_reservations(self._reserved.keys() - set(live))
        self._lease()

    def state_dict(self) -> dict[str, Any]:
        """Where reading stands, as plain data.

        What is in flight now has to be read again. What came last of a shard and was not used is as if nobody had
        taken it, so that two runs that have used the same batches have the same state.
        """
        unread = {*self._pending, *map(self.index, [*self._existing_in_flight(), *self._all_reserved()])}
        shards = []
        for number, shard in enumerate(self._shards):
            position = shard.position
            while position and (last := self.index(Batch(number, position - 1))) in unread:
                unread.remove(last)
                position -= 1
            shards.append(
                {
                    "position": position,
                    "end": shard.end,
                    "num_applied": shard.num_applied,
                    "num_dropped": shard.num_dropped,
                }
            )
        return {
            "shards": shards,
            "pending": [list(self._batch(index)) for index in sorted(unread)],
            "doubtful": [list(batch) for batch in sorted(self._doubtful)],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continues from `state_dict`; nothing may be in flight here. See `resharded` for other numbers of shards."""
        if self._in_flight:
            raise RuntimeError(
                f"Positions cannot be restored while {len(self._in_flight)} batches are in flight."
            )
        if len(state["shards"]) != self.num_shards:
            raise ValueError(
                f"Argument `state` has {len(state['shards'])} shards, but these leases have {self.num_shards}. "
                "Create them with the same number of shards."
            )
        self._shards = [Shard(**shard) for shard in state["shards"]]
        self._pending = sorted(self.index(Batch(*batch)) for batch in state["pending"])
        self._doubtful = {Batch(*batch) for batch in state["doubtful"]}
        self._reserved, self._head = {}, min(shard.position for shard in self._shards) * self.num_shards
        ends = [
            Batch(number, shard.end) for number, shard in enumerate(self._shards) if shard.end is not None
        ]
        if self.is_pool and ends:  # Shards that were read on their own may not know the end of another.
            self.exhausted(*min(ends, key=self.index))
        self._lease()

    def hand_over(self) -> dict[str, Any]:
        """Returns `state_dict` and what a checkpoint omits, for another task that continues with the same workers."""
        options = {"is_pool": self.is_pool, "looks_ahead": self.looks_ahead}
        return {**self.state_dict(), "options": options, "reserved": dict(self._reserved)}

    def take_over(self, state: dict[str, Any]) -> None:
        """Continues from `hand_over`."""
        self.load_state_dict(state)
        for worker, batches in state["reserved"].items():
            self._reserved[worker] = tuple(Batch(*batch) for batch in batches)
        queue, reserved = set(self._pending), self._all_reserved()
        for number, position in reserved:
            shard = self._shards[number]
            queue.update(self.index(Batch(number, at)) for at in range(shard.position, position))
            shard.position = max(shard.position, position + 1)
        self._pending = sorted(queue - set(map(self.index, reserved)))
        self._lease()

    def check(self) -> None:
        """Asserts that each batch is in exactly one place."""
        assert self._pending == sorted(set(self._pending)), "a batch waits twice"
        waiting = {*map(self._batch, self._pending), *self._all_reserved()}
        assert len(waiting) == len(self._pending) + len(self._all_reserved()), "a batch is reserved twice"
        assert not waiting & self._in_flight, "a batch waits and is in flight"
        flying = self._existing_in_flight()
        for number, shard in enumerate(self._shards):
            unused = [batch for batch in [*waiting, *flying] if batch.shard == number]
            assert all(batch.position < shard.position for batch in unused), f"shard {number} reads twice"
            settled = shard.num_applied + shard.num_dropped
            assert settled + len(unused) == shard.position, (
                f"shard {number} has lost count: {shard}, {unused}"
            )
            if self._live and not shard.finished:
                assert shard.holder in self._live, f"nobody reads shard {number}"

    def _all_reserved(self) -> list[Batch]:
        return [batch for batches in self._reserved.values() for batch in batches]

    def _existing_in_flight(self) -> list[Batch]:
        return [batch for batch in self._in_flight if not self._is_beyond_end(batch)]

    def _is_beyond_end(self, batch: Batch) -> bool:
        end = self._shards[batch.shard].end
        return end is not None and batch.position >= end

    def _batch(self, index: int) -> Batch:
        position, shard = divmod(index, self.num_shards)
        return Batch(shard, position)

    def _lease(self) -> None:
        """Leases again, changing as little as possible."""
        live = set(self._live)
        self._held = {worker: [] for worker in self._live}
        free = []
        for number, shard in enumerate(self._shards):
            home = number % self._num_workers
            shard.holder = home if home in live else shard.holder if shard.holder in live else None
            if shard.finished:
                continue
            if shard.holder is None:
                free.append(number)
            else:
                self._held[shard.holder].append(number)
        for number in free if live else ():
            self._give(number, min(self._live, key=self._load))
        self._even_out()

    def _even_out(self) -> None:
        """Lets a worker with nothing left take a shard of an absent one from who reads for several."""
        for worker in self._live:
            if self._held[worker]:
                continue
            foreign = [
                number
                for donor in self._live
                if len(self._held[donor]) > 1
                for number in self._held[donor]
                if number % self._num_workers != donor
            ]
            if not foreign:
                return
            number = min(foreign, key=lambda number: self._shards[number].position)
            donor = self._shards[number].holder
            assert donor is not None
            self._held[donor].remove(number)
            self._give(number, worker)

    def _give(self, number: int, worker: int) -> None:
        self._shards[number].holder = worker
        self._held[worker].append(number)

    def _load(self, worker: int) -> tuple[int, int, int]:
        shards = [self._shards[number] for number in self._held[worker]]
        left = sum(shard.end - shard.position for shard in shards if shard.end is not None)
        return len(shards), left, worker
