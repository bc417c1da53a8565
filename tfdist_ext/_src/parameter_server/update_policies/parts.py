"""The rule of `Synchronous(divide_batch=True)`: the pushes of an update are the parts of one batch.

The batch of a round is the first unread one. It stays unread until its update is applied, so a checkpoint never has a
part of a batch. A part is a fixed range of its examples: any worker computes the same result for it, and the results
are summed in the order of the parts.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import statistics
from collections.abc import Iterator, Mapping

from tfdist_ext._src.parameter_server.update_policies.messages import name_batches, nobody_computes
from tfdist_ext._src.parameter_server.update_policies.records import WHOLE, Batch, Part
from tfdist_ext._src.parameter_server.update_policies.rule import Choice, Drop
from tfdist_ext._src.parameter_server.update_policies.state import PushRecord, State, Status

_CAME = (Status.ADMITTED, Status.APPLYING)
# New sizes change the rounding of sums and may be compiled again, so they must save this much of a round.
_LEAST_GAIN, _LEAST_SECONDS = 0.08, 0.005
# A worker gets no part if it would be smaller than this fraction of an equal one.
_SMALLEST_SHARE = 1 / 8
# A part is late after this many times the duration of those that have arrived.
_LATE_AFTER = 1.5


@dataclasses.dataclass
class _Round:
    version: int
    batch: Batch
    parts: list[Part]
    workers: list[int]


class PartsRule:
    """Divides each batch among the free workers, in proportion to their speed.

    Args:
        num_workers: The number of workers.
        num_backup_workers: How many late parts can be computed a second time at once.
        follows_speed: If False, every batch has `num_workers` equal parts, so that runs repeat bit for bit.
    """

    needs_fresh_variables = True

    def __init__(self, num_workers: int, num_backup_workers: int, follows_speed: bool):
        self._num_workers, self._num_backups = num_workers, num_backup_workers
        self._follows_speed = follows_speed
        self._round: _Round | None = None
        self._weights: dict[int, float] = {}
        self._most_rows = 0

    def begin_epoch(self, state: State) -> None:
        """See `Rule`."""
        self._round, self._most_rows = None, 0

    def num_needed(self, state: State) -> int:
        """See `Rule`."""
        return self._num_workers - self._num_backups

    def choices(self, state: State) -> Iterator[Choice]:
        """Starts the parts that nobody computes, and then duplicates of late ones."""
        free, batch = state.free(), state.leases.lowest()
        if state.applying or not free or batch is None:
            return
        if self._round is None or (self._round.version, self._round.batch) != (state.version, batch):
            self._round = self._new_round(state, batch, free)
        parts, planned = self._round.parts, self._round.workers
        started = {record.place for record in self._records(state, Status.IN_FLIGHT, *_CAME)}
        missing = [place for place in range(len(parts)) if place not in started]
        workers = {place: planned[place] for place in missing if planned[place] in free}
        others = sorted(set(free) - set(workers.values()), key=lambda worker: _rank(state, worker))
        late = [place for due, place in self._candidates(state) if due <= state.clock()]
        workers.update(
            zip([*(place for place in missing if place not in workers), *late], others, strict=False)
        )
        for place, worker in workers.items():
            yield Choice(worker, batch, place=place, stream_index=place, part=parts[place])

    def seconds_to_wait(self, state: State) -> float:
        """See `TimedRule`."""
        candidates = self._candidates(state) if state.free() and not state.applying else []
        return candidates[0][0] - state.clock() if candidates else math.inf

    def settle(self, state: State) -> list[Drop]:
        """Admits the first result of each part, and drops its duplicate."""
        if not (arrived := state.with_status(Status.ARRIVED)):
            return []
        for record in arrived:
            state.mark(record, Status.ADMITTED)
        places = {record.place for record in arrived}
        return [
            Drop(record, "another worker computed its part first", True)
            for record in self._records(state, Status.IN_FLIGHT)
            if record.place in places
        ]

    def next_apply(self, state: State) -> list[PushRecord]:
        """Returns all parts in order, once they have arrived."""
        if self._round is None or state.num_with_status(Status.ADMITTED) < len(self._round.parts):
            return []
        return sorted(state.with_status(Status.ADMITTED), key=lambda record: record.place)

    def on_applied(self, state: State, records: list[PushRecord]) -> None:
        """Records the size of the batch."""
        self._most_rows = max(self._most_rows, sum(record.rows for record in records))

    def give_up(self, state: State) -> list[Drop]:
        """Drops nothing: a late part counts if it arrives before its duplicate."""
        return []

    def waiting_for(self, state: State) -> str:
        """Names the workers of the missing parts."""
        if not (flying := state.with_status(Status.IN_FLIGHT)):
            return nobody_computes(state)
        names = ", ".join(f"worker {record.worker} (part {record.place})" for record in flying)
        return f"Step {state.version} divides {name_batches(flying[0])}, and waits for {names}."

    def _records(self, state: State, *statuses: Status) -> list[PushRecord]:
        """Returns pushes of the open round. Others are for a batch beyond the end, and have not found that yet."""
        batch = None if self._round is None else self._round.batch
        return [record for record in state.with_status(*statuses) if record.batches[0] == batch]

    def _candidates(self, state: State) -> list[tuple[float, int]]:
        """Returns the time at which a part is late and its place, for as many parts as may still be duplicated."""
        if not self._num_backups:
            return []
        durations = [record.seconds for record in self._records(state, Status.ADMITTED) if record.rows]
        flying = self._records(state, Status.IN_FLIGHT)
        if not durations:
            return []
        places = [record.place for record in flying]
        allowed = _LATE_AFTER * statistics.median(durations) + _LEAST_SECONDS
        alone = [(one.dispatched_at + allowed, one.place) for one in flying if places.count(one.place) == 1]
        return sorted(alone)[: self._num_backups - (len(places) - len(set(places)))]

    def _new_round(self, state: State, batch: Batch, free: list[int]) -> _Round:
        weights = dict.fromkeys(range(self._num_workers), 1.0)
        if self._follows_speed:
            if 0 < self._most_rows < len(free):
                free = sorted(sorted(free, key=lambda worker: _rank(state, worker))[: self._most_rows])
            weights = self._weights_of(state, free)
            if self._most_rows and len(set(weights.values())) > 1:
                weights = _in_examples(weights, self._most_rows)
        total = sum(weights.values())
        ends = [round(WHOLE * end / total) for end in itertools.accumulate(weights.values(), initial=0.0)]
        return _Round(
            state.version, batch, list(itertools.starmap(Part, itertools.pairwise(ends))), [*weights]
        )

    def _weights_of(self, state: State, workers: list[int]) -> dict[int, float]:
        """Returns the relative size of each worker's part. The sizes stay as they are unless others are faster."""
        speeds, known = state.speeds, self._weights
        usual = statistics.median(known.values()) if known else 1.0
        weights = {worker: known.get(worker, usual) for worker in workers}
        if speeds.knows(workers):
            rates = {worker: 1 / speeds.seconds_per_row[worker] for worker in workers}
            present, best = _seconds_per_row(weights, rates), _seconds_per_row(rates, rates)
            rows = sum(speeds.seconds[worker] * rates[worker] for worker in workers)
            if present - best > max(_LEAST_GAIN * present, _LEAST_SECONDS / rows):
                weights = rates
                self._weights = {worker: 1 / seconds for worker, seconds in speeds.seconds_per_row.items()}
        smallest = sum(weights.values()) * max(
            _SMALLEST_SHARE / len(workers), 1 / self._most_rows if self._most_rows else 0
        )
        smallest = min(smallest, max(weights.values()))
        return {
            worker: max(weight, smallest)
            for worker, weight in weights.items()
            if weight >= smallest or not speeds.knows([worker]) or speeds.is_outdated(worker, state.clock())
        }


def _in_examples(rates: Mapping[int, float], num_rows: int) -> dict[int, float]:
    """Returns whole numbers of examples, at least one each. Those that remain go where they end soonest."""
    total = sum(rates.values())
    counts = {worker: max(1.0, num_rows * rate // total) for worker, rate in rates.items()}
    for _ in range(num_rows - int(sum(counts.values()))):
        counts[min(counts, key=lambda worker: (counts[worker] + 1) / rates[worker])] += 1
    return counts


def _seconds_per_row(weights: Mapping[int, float], rates: Mapping[int, float]) -> float:
    return max(weight / rates[worker] for worker, weight in weights.items()) / sum(weights.values())


def _rank(state: State, worker: int) -> tuple[float, int]:
    return state.speeds.seconds_per_row.get(worker, 0.0), worker
