"""The values that elastic workers exchange, and the rule that selects the next generation. Pure.

A generation is a set of workers that train together. `plan` lets at most one generation train at a time, by dynamic
linear voting with ambiguous attempts. docs/design/elastic.md has the argument.

References:
    Jajodia and Mutchler, "Dynamic Voting Algorithms for Maintaining the Consistency of a Replicated Database", 1990.
    Yeger Lotem, Keidar and Dolev, "Dynamic Voting for Consistent Primary Components", PODC 1997.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple


class Workers(int):
    """A set of workers, one bit for each.

    Example:
        >>> Workers.of([3, 0]), list(Workers(9)), 1 in Workers(9)
        (9, [0, 3], False)
    """

    @classmethod
    def of(cls, workers: Iterable[int]) -> Workers:
        """Returns the set of distinct workers."""
        return cls(sum(1 << worker for worker in workers))

    def __contains__(self, worker: int) -> bool:
        return bool(self >> worker & 1)

    def __iter__(self) -> Iterator[int]:
        return (worker for worker, bit in enumerate(reversed(f"{self:b}")) if bit == "1")


class Process(NamedTuple):
    """A worker's position in TF_CONFIG, and a random number that differs after a restart."""

    worker: int
    incarnation: int


class Member(NamedTuple):
    """A process of a generation, its address for collectives, and its committed transactions (None without state)."""

    process: Process
    address: str
    committed: int | None


@dataclasses.dataclass(frozen=True)
class Generation:
    """Workers that train together until one of them is lost or another joins.

    Attributes:
        job: Identifies the training state's lineage. Workers that start without state begin a new, larger one.
        number: Counts the generations.
        members: In order of seniority, those with state first. The first is the leader.
        offers: The worker and offer number of each voter. The voters include the members.
        evicted: Processes that train only if there are too few others.
    """

    job: int
    number: int
    members: tuple[Member, ...]
    offers: tuple[tuple[int, int], ...]
    evicted: tuple[Process, ...] = ()

    @property
    def key(self) -> tuple[int, int]:
        """Orders generations."""
        return self.job, self.number

    @property
    def processes(self) -> list[Process]:
        """The members' processes."""
        return list(self.seniority)

    @property
    def sources(self) -> set[Process]:
        """The processes of the members that came with state."""
        return {member.process for member in self.members if member.committed is not None}

    @functools.cached_property
    def seniority(self) -> dict[Process, int]:
        """The position of each member's process."""
        return {member.process: position for position, member in enumerate(self.members)}

    def __hash__(self) -> int:
        return hash(self.key)

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Generation:
        """Reverses `dataclasses.asdict` and JSON encoding."""
        return cls(
            job=int(fields["job"]),
            number=int(fields["number"]),
            members=tuple(Member(Process(*process), *rest) for process, *rest in fields["members"]),
            offers=tuple(map(tuple, fields["offers"])),
            evicted=tuple(Process(*process) for process in fields["evicted"]),
        )


class Phase(enum.StrEnum):
    """What a process is doing."""

    PREPARING = "preparing"
    WAITING = "waiting"
    RUNNING = "running"
    FINISHED = "finished"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Status:
    """The protocol's only message.

    Attributes:
        process: The sender.
        version: Counts the changes of its status.
        phase: Only a waiting process votes.
        offer: Identifies the current wait. A process accepts at most one proposal for each offer.
        address: Where it would listen for collectives.
        count: Its committed transactions, or None if it has no usable training state.
        is_ready: Whether, lacking state, it has caught up with the group so that it would not delay it.
        last: The latest generation that it ran in.
        attempts: The proposals that it has accepted since. Other members may have run in them.
        accepted: The proposal that it accepted for this offer.
        horizon: The largest generation key that it has known.
        reaches: The workers that it can reach.
        evicts: A process that it asks to evict.
    """

    process: Process
    version: int = 0
    phase: Phase = Phase.PREPARING
    offer: int = 0
    address: str = ""
    count: int | None = None
    is_ready: bool = False
    last: Generation | None = None
    attempts: tuple[Generation, ...] = ()
    accepted: Generation | None = None
    horizon: tuple[int, int] = (0, 0)
    reaches: Workers = Workers()  # noqa: RUF009 - immutable
    evicts: Process | None = None

    @property
    def is_follower(self) -> bool:
        """Whether the process runs without leading, and so does not act on the statuses of others."""
        return self.phase is Phase.RUNNING and self.last is not None and self.last.seniority[self.process] > 0

    def remembers(self, generation: Generation) -> bool:
        """Returns whether the process accepted a generation and has not moved past it."""
        return generation == self.last or generation in self.attempts


@dataclasses.dataclass(frozen=True, kw_only=True)
class Limits:
    """The number of workers in TF_CONFIG, and the fewest and most that train."""

    num_workers: int
    min_workers: int
    max_workers: int


class Obstacle(enum.Enum):
    """Why some workers cannot form a generation."""

    TOO_FEW = "there are fewer than `min_workers`"
    NO_MAJORITY = "they are not a majority, so other workers could be training behind a network partition"
    SILENT = "too many other workers neither answer nor refuse connections, so they could be training"
    NO_STATE = "none of them has the training state"


def is_majority(present: Collection[int], everyone: Collection[int]) -> bool:
    """Returns whether `present` has more than half of `everyone`, or exactly half with the lowest.

    Example:
        >>> is_majority({0, 3}, range(4)), is_majority({1, 2}, range(4))
        (True, False)
    """
    twice = 2 * sum(worker in present for worker in everyone)
    return twice > len(everyone) or (twice == len(everyone) and min(everyone) in present)


def plan(
    voters: Sequence[Status], stopped: Collection[int], limits: Limits, new_job: int
) -> Generation | Obstacle:
    """Returns the generation that waiting processes may form, or what prevents one.

    Args:
        voters: The processes, which all reach each other.
        stopped: Workers that are known to have no process, because their addresses refuse connections.
        limits: The job's limits.
        new_job: The `job` to use if no voter continues one, such as the time.
    """
    if len(voters) < limits.min_workers:
        return Obstacle.TOO_FEW
    last = max((one.last for one in voters if one.last), key=lambda one: one.key, default=None)
    if obstacle := _check_quorum(voters, stopped, limits, last):
        return obstacle
    job, number = max(one.horizon for one in voters)
    counts = {} if last is None else _counts_in(last, voters)
    job = job if counts else max(new_job, job + 1)
    counts = counts or {one.process: 0 for one in voters if one.last is None and one.count == 0}
    if not counts:
        return Obstacle.NO_STATE
    evicted = _evicted(voters, last)
    chosen = _choose(voters, {} if last is None else last.seniority, counts, evicted, limits)
    newest = max(counts.get(one.process, -1) for one in chosen)
    members = [
        Member(
            one.process, one.address, count if (count := counts.get(one.process, -2)) >= newest - 1 else None
        )
        for one in chosen
    ]
    return Generation(
        job=job,
        number=number + 1,
        members=tuple(sorted(members, key=lambda member: member.committed is None)),
        offers=tuple(sorted((one.process.worker, one.offer) for one in voters)),
        evicted=evicted,
    )


def _check_quorum(
    voters: Sequence[Status], stopped: Collection[int], limits: Limits, last: Generation | None
) -> Obstacle | None:
    continues = False
    if last is not None:
        attempts = {one for voter in voters for one in voter.attempts if one.key > last.key}
        possible = [last, *(one for one in attempts if not _never_ran(one, voters))]
        continues = all(
            is_majority(_holders(one, voters), [process.worker for process in one.processes])
            for one in possible
        )
        if continues and len(_holders(last, voters)) >= limits.min_workers:
            return None
    # Restarted processes remember nothing, so the others must be too few to train or to continue by themselves.
    present, everyone = {one.process.worker for one in voters}, range(limits.num_workers)
    if not continues and not is_majority(present, everyone):
        return Obstacle.NO_MAJORITY
    return Obstacle.SILENT if len(set(everyone) - present - set(stopped)) >= limits.min_workers else None


def _holders(generation: Generation, voters: Sequence[Status]) -> dict[int, Status]:
    processes = generation.seniority
    return {
        one.process.worker: one for one in voters if one.process in processes and one.remembers(generation)
    }


def _never_ran(attempt: Generation, voters: Sequence[Status]) -> bool:
    return any(one.process in attempt.seniority and one.horizon < attempt.key for one in voters)


def _counts_in(last: Generation, voters: Sequence[Status]) -> dict[Process, int]:
    """Returns the counts of the voters whose state belongs to the latest generation."""
    came_with_state = last.sources
    return {
        one.process: one.count
        for one in _holders(last, voters).values()
        if one.count is not None and (one.last == last or one.process in came_with_state)
    }


def _evicted(voters: Sequence[Status], last: Generation | None) -> tuple[Process, ...]:
    evicted = {*(last.evicted if last else ()), *(one.evicts for one in voters if one.evicts)}
    current = {one.process.worker: one.process for one in voters}
    return tuple(sorted(process for process in evicted if current.get(process.worker, process) == process))


def _choose(
    voters: Sequence[Status],
    seniors: Mapping[Process, int],
    counts: Collection[Process],
    evicted: Collection[Process],
    limits: Limits,
) -> list[Status]:
    def is_wanted(one: Status) -> bool:
        is_prompt = one.process in counts or one.is_ready or one.process in seniors
        return is_prompt and one.process not in evicted

    def priority(one: Status) -> tuple[bool, bool, int, int]:
        seniority = seniors.get(one.process, len(seniors))
        return not is_wanted(one), one.process not in counts, seniority, one.process.worker

    ordered = sorted(voters, key=priority)
    size = min(max(sum(map(is_wanted, voters)), limits.min_workers), limits.max_workers)
    source = next(one for one in ordered if one.process in counts)
    return [source, *(one for one in ordered if one is not source)][:size]
