"""What does the ledger ask a policy?

To write a policy of your own: a frozen dataclass with a method `rule(num_workers, too_few_workers)` that
returns an object with the methods of `Rule`, and an attribute `damping` (None for none). The ledger keeps all
accounts; a rule looks at a `State` and decides. It is asked:

- `choices`: which worker starts on which batch? Asked for one at a time; each is booked before the next;
- `settle`: what becomes of the pushes that have arrived? Asked after every change;
- `next_apply`: is a step complete, and of which pushes?
- `give_up`: asked when nothing more can start: which pushes shall nobody wait for any more?

A rule whose decisions depend on more than the `State` has two methods besides: `state_dict(state)` returns it as plain
data, `load_state_dict(saved, state)` goes on from there; it is called after `begin_epoch`, when training is resumed
within an epoch.

A rule keeps training alive if it ends whenever every push in flight arrives or is lost: with nothing in flight,
it must start something, or apply something, unless no batch is left.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol, runtime_checkable

from tfdist_ext._src.parameter_server.update_policies.damping import Damping
from tfdist_ext._src.parameter_server.update_policies.records import Batch, Part
from tfdist_ext._src.parameter_server.update_policies.state import PushRecord, State


@dataclasses.dataclass(frozen=True)
class Choice:
    """A worker starts now.

    Attributes:
        worker: A worker that computes nothing.
        batch: The first batch of its push.
        place: The place of the round, 0 where there are no rounds.
        refresh: Whether it fetches the variables, else it computes on those it has.
        stream_index: Number of the push among those of its base version; None lets the ledger count.
        part: The part of the batch to compute, or None for all of it.
        following: The worker's next batch, if the rule knows it.
    """

    worker: int
    batch: Batch
    place: int = 0
    refresh: bool = True
    stream_index: int | None = None
    part: Part | None = None
    following: Batch | None = None


class Drop(NamedTuple):
    """A push is not applied, whether it came or not.

    `read_again` specifies whether its batches are read again; None leaves that to `requeue_dropped`.
    """

    record: PushRecord
    reason: str
    read_again: bool | None = None


class Rule(Protocol):
    """The scheduling decisions of an update policy; see the guide to custom policies.

    Attributes:
        needs_fresh_variables: True if a worker must fetch the variables before every push.
    """

    needs_fresh_variables: bool

    def begin_epoch(self, state: State) -> None:
        """An epoch begins: nothing is in flight."""
        ...

    def num_needed(self, state: State) -> int:
        """Workers a step needs."""
        ...

    def choices(self, state: State) -> Iterator[Choice]:
        """Yields the workers that start now; `state` is updated after each choice."""
        ...

    def settle(self, state: State) -> list[Drop]:
        """Sets the status of arrived pushes to ADMITTED or HELD, and names those to be dropped."""
        ...

    def next_apply(self, state: State) -> list[PushRecord]:
        """The pushes of the next step in their order, none if it has to wait; nothing is being applied."""
        ...

    def on_applied(self, state: State, records: list[PushRecord]) -> None:
        """A step was applied; `state.version` counts it already."""
        ...

    def give_up(self, state: State) -> list[Drop]:
        """Returns the in-flight pushes to drop."""
        ...

    def waiting_for(self, state: State) -> str:
        """Describes what training is waiting for; at least one worker is active."""
        ...


@runtime_checkable
class RememberingRule(Protocol):
    """A rule that remembers within an epoch what the state does not say, such as clocks."""

    def state_dict(self, state: State) -> dict[str, Any]:
        """Returns what it remembers, as plain data."""
        ...

    def load_state_dict(self, memory: dict[str, Any], state: State) -> None:
        """Takes over what `state_dict` returned."""
        ...


@runtime_checkable
class ReservingRule(Protocol):
    """A rule whose workers take what `Leases.peek` returns, so that their next batches can be reserved and prepared."""

    def readers(self, state: State) -> list[int]:
        """Returns the workers that will start again."""
        ...


@runtime_checkable
class TimedRule(Protocol):
    """A rule whose choices change as time passes. Only speed depends on asking it in time."""

    def seconds_to_wait(self, state: State) -> float:
        """Returns the time until `choices` has a new answer, if nothing else happens; or infinity."""
        ...


class Policy(Protocol):
    """The configuration that is passed as `update_policy`."""

    @property
    def damping(self) -> Damping | None:
        """Factor of the learning rate by staleness."""
        ...

    def rule(self, num_workers: int, too_few_workers: str) -> Rule:
        """Returns the rule for a number of workers."""
        ...
