"""When may a push start, and when be applied, so that none is ever staler than s? The deadline rule.

The deadline of a push is its base version + s, the last version at which it may be applied. Pushes that are not
applied yet, with deadlines d_(0) <= d_(1) <= ..., can all be in time iff version + k <= d_(k) for every k,
since each update moves the version by one. A push starts only if that stays true with it, and is applied only
if it stays true of the others at the next version; until then it is held. So every push is in time, by
construction.

s = 0 is sequential SGD in the order of the dataset. With s = N - 1, pushes are applied in the order of their base
versions; each unit above lets one push overtake.

While a push is in flight, at most s others are applied. A worker that is so slow that the faster ones would apply
more than s + 1 in its time therefore rests, as long as they can take its batches from a pool.

Where pushes are merged (`MergingRule`), those of one base version make one update, the mean of their gradients by rows,
however many they are. So they share one deadline and take one version, and the condition is asked of the distinct base
versions: one more push on the present version always has room. While a slow worker's push is at its deadline the
version stands still, and the others do on it what synchronous training would do: they add to one mean.
"""

from __future__ import annotations

import itertools
import math
import operator
from collections.abc import Iterable, Iterator
from typing import Any

from tfdist_ext._src.parameter_server.update_policies.clocks import FreeRule
from tfdist_ext._src.parameter_server.update_policies.messages import (
    name_batches,
    name_workers,
    nobody_computes,
)
from tfdist_ext._src.parameter_server.update_policies.records import Batch
from tfdist_ext._src.parameter_server.update_policies.rule import Choice, Drop
from tfdist_ext._src.parameter_server.update_policies.state import PushRecord, State, Status

_CAME = (Status.ARRIVED, Status.HELD, Status.ADMITTED)
# A worker rests only if the others are clearly faster without it, and its pushes are long enough to tell.
_REST_ABOVE, _SHORTEST_SECONDS = 1.4, 0.02
_BASE_AND_ID = operator.attrgetter("base_version", "push_id")


def feasible(version: int, deadlines: Iterable[float]) -> bool:
    """Says whether pushes can all be applied in time, one after the other from this version on.

    Args:
        version: Version at which the first one would be applied.
        deadlines: Last version at which each may be.

    Returns:
        True if an order exists.

    Example:
        >>> feasible(3, [4, 3]), feasible(3, [3, 3])
        (True, False)
    """
    return all(map(operator.le, itertools.count(version), sorted(deadlines)))


def last_appliable(version: int, deadlines: Iterable[float]) -> float:
    """Finds which of some pushes, feasible at this version, may be applied first.

    Args:
        version: The version now.
        deadlines: Deadlines of all unapplied pushes.

    Returns:
        The greatest deadline a push may have so that the others stay feasible at version + 1. It is the first
        deadline without slack: applying a later one before it would make it late. Infinity if all have slack.

    Example:
        >>> last_appliable(3, [9, 4, 5]), last_appliable(3, [3, 9])
        (inf, 3)
    """
    ordered = sorted(deadlines)
    return next(itertools.compress(ordered, map(operator.ge, itertools.count(version), ordered)), math.inf)


def _waits_for_oldest(state: State, max_staleness: float) -> str:
    flying = state.with_status(Status.IN_FLIGHT)
    if not flying:
        return nobody_computes(state)
    record = min(flying, key=lambda record: (record.base_version, record.push_id))
    sentence = f"Step {state.version} waits for worker {record.worker} ({name_batches(record)})"
    if max_staleness < math.inf:
        sentence += f", which has to be applied by version {record.base_version + max_staleness}"
    held = sorted({other.worker for other in state.with_status(Status.HELD)})
    return f"{sentence}; pushes of {name_workers(held)} are held for it." if held else f"{sentence}."


class DeadlineRule:
    """Bounded staleness on the version clock; see the module.

    Args:
        max_staleness: Largest age of a push, in updates.
        gives_up: Whether a push that holds others back is given up. Its batches go to the next free worker,
            and a batch given up once is then waited for.
    """

    needs_fresh_variables = False

    def __init__(self, max_staleness: float, gives_up: bool = False):
        self._max_staleness = max_staleness
        self._gives_up = gives_up
        self._given_up: set[Batch] = set()

    def begin_epoch(self, state: State) -> None:
        """Forgets what was given up in the epoch before."""
        self._given_up.clear()

    def state_dict(self, state: State) -> dict[str, Any]:
        """The global indices of the batches that were given up and are waited for now, as plain data."""
        return {"given_up": sorted(map(state.leases.index, self._given_up))}

    def load_state_dict(self, saved: dict[str, Any], state: State) -> None:
        """Goes on from `state_dict`, with any number of shards."""
        number = state.leases.num_shards
        self._given_up = {Batch(index % number, index // number) for index in saved["given_up"]}

    def num_needed(self, state: State) -> int:
        """One worker is enough."""
        return 1

    def choices(self, state: State) -> Iterator[Choice]:
        """Starts batches in the order of the dataset as far as the bound allows."""
        while (choice := self._next_choice(state)) is not None:
            yield choice

    def readers(self, state: State) -> list[int]:
        """See `ReservingRule`."""
        resting = self._resting(state)
        return [worker for worker in state.live() if worker not in resting]

    def _resting(self, state: State) -> set[int]:
        seconds, room = state.speeds.seconds, self._max_staleness + 1
        if not (state.leases.is_pool and seconds) or max(seconds.values()) < max(
            _SHORTEST_SECONDS, _REST_ABOVE * min(seconds.values())
        ):
            return set()
        resting, num_faster, rate = set(), 0, 0.0
        for usual, worker in sorted(
            (seconds[worker], worker) for worker in state.live() if worker in seconds
        ):
            if rate * usual > _REST_ABOVE * room and usual >= _SHORTEST_SECONDS:
                resting.add(worker)
            elif num_faster < room:
                num_faster, rate = num_faster + 1, rate + 1 / usual
        return {worker for worker in resting if not state.speeds.is_outdated(worker, state.clock())}

    def settle(self, state: State) -> list[Drop]:
        """Admits what may be applied now, holds the rest; a held push does not become admitted again."""
        if records := state.with_status(Status.ARRIVED, Status.ADMITTED):
            limit = self._limit(state)
            for record in records:
                state.mark(record, Status.ADMITTED if self._deadline(record) <= limit else Status.HELD)
        return []

    def next_apply(self, state: State) -> list[PushRecord]:
        """The arrived push of the oldest base that may be applied."""
        oldest = min(state.with_status(*_CAME), key=_BASE_AND_ID, default=None)
        return [oldest] if oldest is not None and self._deadline(oldest) <= self._limit(state) else []

    def on_applied(self, state: State, records: list[PushRecord]) -> None:
        """A batch that was applied is given up by nobody."""
        self._given_up.difference_update(*(record.batches for record in records))

    def give_up(self, state: State) -> list[Drop]:
        """Gives up pushes in flight, earliest deadline first, until one that is held may be applied.

        Only if a worker is kept from starting; and never in vain.
        """
        held = state.with_status(Status.HELD)
        if not self._gives_up or state.applying or not held or self.next_apply(state):
            return []
        if not (state.has_room() and any(state.leases.peek(worker) for worker in state.idle())):
            return []
        rest = dict(state.unapplied)
        flying = [
            record
            for record in state.with_status(Status.IN_FLIGHT)
            if not self._given_up.intersection(record.batches)
        ]
        given_up = []
        for record in sorted(flying, key=lambda record: (record.base_version, record.push_id)):
            given_up.append(record)
            del rest[record.push_id]
            limit = last_appliable(state.version, map(self._deadline, rest.values()))
            if any(self._deadline(other) <= limit for other in held):
                self._given_up.update(*(record.batches for record in given_up))
                return [
                    Drop(record, "abandoned: it blocked other pushes at the staleness bound", True)
                    for record in given_up
                ]
        return []

    def waiting_for(self, state: State) -> str:
        """Names the push in flight with the earliest deadline."""
        return _waits_for_oldest(state, self._max_staleness)

    def _deadline(self, record: PushRecord) -> float:
        return record.base_version + self._max_staleness

    def _ahead(self, state: State) -> tuple[int, list[float]]:
        """The version once what is being applied is, and the deadlines of the other pushes."""
        bound = self._max_staleness
        deadlines = [record.base_version + bound for record in state.with_status(Status.IN_FLIGHT, *_CAME)]
        return state.version + len(state.applying), deadlines

    def _limit(self, state: State) -> float:
        return last_appliable(*self._ahead(state))

    def _next_choice(self, state: State) -> Choice | None:
        workers = self._may_start(state)
        if not (workers and state.has_room() and self._has_room_for(state, state.version)):
            return None
        is_pool = state.leases.is_pool
        candidates = [
            # The worker that has waited longest takes the next batch of a pool.
            (batch.position, batch.shard, (is_pool and state.workers[worker].idle_since) or -math.inf, worker)
            for worker in workers
            if (batch := state.leases.peek(worker))
        ]
        if not candidates:
            return None
        position, shard, _, worker = min(candidates)
        batch = Batch(shard, position)
        if self._max_staleness == 0 and batch != state.leases.lowest():
            return None
        base, refresh = state.base_for(worker)
        # What it has may be too old where fresh variables are not.
        return Choice(worker, batch, refresh=refresh or not self._has_room_for(state, base))

    def _may_start(self, state: State) -> list[int]:
        """Those who wait for nothing. One whose push is held would compute on what stands still as long as that."""
        held, resting = state.held_by_worker, self._resting(state)
        return [
            worker
            for worker in state.idle()
            if worker not in held and (worker not in resting or state.leases.reserved_for(worker))
        ]

    def _has_room_for(self, state: State, base: int) -> bool:
        version, deadlines = self._ahead(state)
        return feasible(version, [*deadlines, base + self._max_staleness])


class MergingRule(FreeRule):
    """Bounded staleness on the version clock, with one update for each base version; see the module.

    Args:
        max_staleness: Largest age of a push, in updates; at least 1. With 0 one batch follows the other, and there is
            nothing to merge.
    """

    def __init__(self, max_staleness: float):
        self._max_staleness = max_staleness

    def settle(self, state: State) -> list[Drop]:
        """Admits the groups that can be applied one after the other from now on, holds the others."""
        admitted = set(self._appliable(state))
        changed = [Status.ARRIVED]
        changed += [Status.HELD] if state.bases(Status.HELD) & admitted else []
        changed += [Status.ADMITTED] if state.bases(Status.ADMITTED) - admitted else []
        for record in state.with_status(*changed):
            status = Status.ADMITTED if record.base_version in admitted else Status.HELD
            if record.status is not status:
                state.mark(record, status)
        return []

    def next_apply(self, state: State) -> list[PushRecord]:
        """All that has arrived of the oldest base version, if it may be applied."""
        base = next(iter(self._appliable(state)), None)
        group = [record for record in state.with_status(*_CAME) if record.base_version == base]
        return sorted(group, key=lambda record: record.push_id)

    def waiting_for(self, state: State) -> str:
        """Names the push in flight with the earliest deadline."""
        return _waits_for_oldest(state, self._max_staleness)

    def _appliable(self, state: State) -> list[int]:
        """The base versions of what has come, oldest first, as far as applying each leaves the others in time."""
        came, flying = state.bases(*_CAME), state.bases(Status.IN_FLIGHT)
        version = state.version + bool(state.applying)
        appliable = []
        for base in sorted(came):
            version += 1
            came.remove(base)
            if not self._are_in_time(version, came | flying):
                break
            appliable.append(base)
        return appliable

    def _has_room(self, state: State) -> bool:
        """What has come of one base version is one update; what is in flight may be one each."""
        num_updates = (
            state.num_with_status(Status.IN_FLIGHT) + len(state.bases(*_CAME)) + bool(state.applying)
        )
        return num_updates < state.steps_left

    def _refreshes(self, state: State, worker: int) -> bool:
        """What a worker has may be too old; the present version always has room."""
        base, refresh = state.base_for(worker)
        others = state.bases(*_CAME, Status.IN_FLIGHT)
        return refresh or not self._are_in_time(state.version + bool(state.applying), others | {base})

    def _are_in_time(self, version: int, bases: set[int]) -> bool:
        return feasible(version, [base + self._max_staleness for base in bases])
