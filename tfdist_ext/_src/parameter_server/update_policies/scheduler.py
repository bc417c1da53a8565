"""Runs the ledger of one epoch for workers that loop on their own.

Each worker runs a *loop* that waits for a *ticket*, computes one push, stores it on the servers and reports it. The
servers repeatedly ask for an *order*: which pushes to apply, which to delete, and which tickets to issue afterwards.
The chief only starts loops, and lets the servers run for a number of updates, which is a *run*.

Like the ledger, this module has no threads, and time comes from a clock that is an argument.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from tfdist_ext._src.parameter_server.update_policies.cursors import (
    Command,
    Cursor,
    Request,
    advance,
    nearest,
)
from tfdist_ext._src.parameter_server.update_policies.exceptions import TooFewWorkers
from tfdist_ext._src.parameter_server.update_policies.leases import Leases
from tfdist_ext._src.parameter_server.update_policies.moving import MovableLedger
from tfdist_ext._src.parameter_server.update_policies.records import Apply, Dispatch

STOP = -1


class Ticket(NamedTuple):
    """Lets a worker's loop compute one push, or ends the loop.

    Attributes:
        worker: The index of the worker.
        loop: The loop that it is for. Later loops have larger numbers, and skip the tickets of earlier ones.
        iterator: Which of the loop's iterators to read, or `STOP`.
        push_id: The key under which the servers store the push.
        stream_index: See `Dispatch`.
        command: The command for that iterator.
        cursor: Its position afterwards.
    """

    worker: int
    loop: int
    iterator: int = STOP
    push_id: int = 0
    stream_index: int = 0
    command: Command = Command()
    cursor: Cursor = Cursor(0, 0)

    def flat(self) -> list[int]:
        """Returns its numbers."""
        return [*self[:5], *self.command, *self.cursor]

    @classmethod
    def of(cls, numbers: Sequence[Any]) -> Ticket:
        """Reverses `flat`."""
        worker, loop, iterator, push_id, stream_index, *rest = numbers
        return cls(worker, loop, iterator, push_id, stream_index, Command(*rest[:-3]), Cursor(*rest[-3:]))


class Arrival(NamedTuple):
    """What a worker reports about a push that all servers have stored.

    Attributes:
        rows: The number of examples.
        weight: Its weight among the pushes of an update.
        counted_rows: The number of examples as the rules for assigned variables count them.
        measurements: Numbers that are passed on to the chief.
    """

    rows: int
    weight: float = 1.0
    counted_rows: float = 1.0
    measurements: Sequence[int] = ()


class Order(NamedTuple):
    """The next work of the servers.

    Attributes:
        pushes: The pushes of one update by their IDs, in order. Empty if there is no update.
        factor: The factor of the learning rate.
        is_fresh: Whether all pushes were computed on the current version.
        deleted: The pushes to delete afterwards.
        tickets: The tickets to issue afterwards.
        is_last: Whether the run ends with it.
        is_merge: Whether `pushes` are not applied, but combined and stored under the ID of the first.
    """

    pushes: dict[int, Arrival]
    factor: float
    is_fresh: bool
    deleted: list[int]
    tickets: list[Ticket]
    is_last: bool
    is_merge: bool = False


@dataclasses.dataclass
class _Loop:
    number: int
    # The position of each of its iterators; None until the loop has started.
    cursors: list[Cursor] | None = None


@dataclasses.dataclass
class _Flight:
    dispatch: Dispatch
    run_seconds: float
    loop: _Loop | None = None
    issued_at: float = 0.0


class Scheduler:
    """Turns the decisions of a ledger into orders and tickets, and keeps a record of them.

    Args:
        ledger: A ledger with an open epoch and one batch per push.
        leases: The leases of that epoch.
        loop_numbers: Increasing numbers, shared by all schedulers of the same workers.
        timeout_seconds: A push that is in flight for longer is reported as overdue. Time between runs does not count.
        clock: Returns seconds.
        merges: Whether the policy applies the pushes of one base version together. Those that a worker adds while they
            are held are then combined at once, so that the servers' memory does not grow with the wait.
        stride: See `Request.of`.
    """

    def __init__(
        self,
        ledger: MovableLedger,
        leases: Leases,
        loop_numbers: Iterator[int],
        timeout_seconds: float,
        clock: Callable[[], float],
        merges: bool = False,
        stride: int | None = None,
    ):
        self._ledger, self._leases, self._stride = ledger, leases, stride
        self._loop_numbers, self._timeout_seconds, self._clock = loop_numbers, timeout_seconds, clock
        self._loops: dict[int, _Loop] = {}
        self._flights: dict[int, _Flight] = {}
        self._without_ticket: dict[int, _Flight] = {}
        self._stored: dict[int, tuple[int, Arrival]] = {}
        self._merges = merges
        # For each worker, the base version and IDs of its latest pushes, if they are held.
        self._held: dict[int, tuple[int, list[int]]] = {}
        self._ready: Apply | None = None
        self._is_paused = False
        # For the next order.
        self._deleted: list[int] = []
        self._tickets: list[Ticket] = []
        # Of the last order, whose times are known when the servers ask again.
        self._applying: list[Any] | None = None
        self._issued: list[_Flight] = []
        # For the next report.
        self._record: list[list[Any]] = []
        self._wanted: list[list[int]] = []
        self._too_few: TooFewWorkers | None = None
        self._num_drops = ledger.num_drops
        # Of the current run.
        self._updates_left, self._looks_ahead = 0, False
        self._began_at = self._ends_at = self._earlier_run_seconds = self._idle_seconds = 0.0
        self._idle_since: float | None = None

    # --- from the chief ----------------------------------------------------------------------------------------------
    def begin_run(self, num_updates: int, looks_ahead: bool, seconds: float) -> None:
        """Starts a run, which also ends early if the chief has to start a loop or the epoch is finished.

        Args:
            num_updates: The most updates to apply.
            looks_ahead: Whether to continue after these until another update is ready.
            seconds: The longest duration.
        """
        self._updates_left, self._looks_ahead = num_updates, looks_ahead
        self._began_at = self._clock()
        self._ends_at = self._began_at + seconds
        self._idle_seconds, self._idle_since = 0.0, None

    def joined(self, worker: int) -> None:
        """See `Ledger`."""
        self._ledger.joined(worker)
        self._forget(worker)
        self._record.append(["joined", worker])

    def lost(self, worker: int) -> None:
        """See `Ledger`."""
        self._ledger.lost(worker)
        self._record.append(["lost", worker])
        self._forget(worker)

    def _forget(self, worker: int) -> None:
        self._stop(worker)
        self._flights.pop(worker, None)
        self._without_ticket.pop(worker, None)
        kept = {push.push_id for push in self._ready.pushes} if self._ready else set()
        self._delete([key for key, (owner, _) in self._stored.items() if owner == worker and key not in kept])

    def hold_at(self, version: int) -> None:
        """See `Ledger`."""
        self._ledger.hold_at(version)
        self._record.append(["hold_at", version])

    def pause(self) -> None:
        """Ends all loops, so that the workers are free for other work. Pushes in flight still arrive."""
        self._is_paused = True
        for worker in list(self._loops):
            self._stop(worker)

    def resume(self) -> None:
        """Asks for loops again."""
        self._is_paused = False

    def close(self, reads_again: bool) -> None:
        """Ends the epoch; see `Ledger.close_epoch`."""
        self.pause()
        if self._ready is not None:
            self._ledger.apply_failed(self._ready, [])
            self._ready = None
        self._ledger.close_epoch(reads_again)
        self._delete(list(self._stored))

    def ran_out(self, worker: int, loop: int) -> list[Cursor] | None:
        """Records that a loop failed at the end of a shard. Returns the position of each iterator, if known."""
        flight = self._flights.get(worker)
        if flight is None or flight.loop is None or flight.loop.number != loop:
            return None
        del self._flights[worker]
        if self._loops.get(worker) is flight.loop:
            del self._loops[worker]
        self._ledger.ran_out(flight.dispatch.push_id, flight.dispatch.batches[0])
        self._record.append(["ran_out", flight.dispatch.push_id, *flight.dispatch.batches[0]])
        return flight.loop.cursors

    def snapshot(self) -> dict[str, Any]:
        """Returns the accounts and the input position as plain data."""
        return {"ledger": self._ledger.hand_over(), "leases": self._leases.hand_over()}

    def end_run(self) -> dict[str, Any]:
        """Returns the report of a run as plain data, once all servers have carried out its last order.

        `wanted` lists the loops to start as `[worker, loop, source, batch]`. `record` lists the transitions of the
        ledger in order, so that they can be replayed:

        - `["joined", worker]`, `["lost", worker]`, `["dispatched", push_ids]`, `["ran_out", push_id, shard, position]`
        - `["arrived", push_id, worker, outcome, rows, issued_at, arrived_at, measurements]`
        - `["admitted"]`, `["hold_at", version]`, `["dropped", fields]`
        - `["applied", version, pushes, began, ended]`, where each push is
          `[push_id, worker, shard, position, base_version, place, stream_index, staleness, rows]`
        """
        now = self._order_done()
        self._earlier_run_seconds += now - self._began_at
        oldest = self._earlier_run_seconds - self._timeout_seconds
        record, self._record, wanted, self._wanted = self._record, [], self._wanted, []
        return {
            "record": record,
            "wanted": wanted,
            "overdue": [worker for worker, flight in self._flights.items() if flight.run_seconds < oldest],
            "too_few": None if self._too_few is None else str(self._too_few),
            "is_ready": self._ready is not None,
            "is_finished": self._ledger.epoch_finished,
            "steps_left": self._ledger.steps_left,
            "waiting_for": self._ledger.waiting_for() if now >= self._ends_at else "",
            "idle_seconds": self._idle_seconds,
            "began": self._began_at,
            "ended": now,
        }

    # --- from the workers --------------------------------------------------------------------------------------------
    def started(self, worker: int, loop: int, cursors: list[Cursor]) -> None:
        """Records that a loop waits for tickets, with the position of each of its iterators."""
        if (known := self._loops.get(worker)) is not None and known.number == loop:
            known.cursors = cursors

    def arrived(self, worker: int, push_id: int, arrival: Arrival) -> None:
        """Records that all servers have stored a push."""
        flight = self._flights.get(worker)
        if flight is None or flight.dispatch.push_id != push_id:
            self._deleted.append(push_id)
            return
        del self._flights[worker]
        self._stored[push_id] = worker, arrival
        outcome = self._ledger.arrived(push_id, arrival.rows).outcome
        times = flight.issued_at, self._clock()
        self._record.append(["arrived", push_id, worker, outcome, arrival.rows, *times, arrival.measurements])
        if outcome == "dropped":
            self._delete([push_id])
        elif outcome == "held" and self._merges:
            base, held = self._held.get(worker, (None, []))
            same = held if base == flight.dispatch.base_version else []
            self._held[worker] = flight.dispatch.base_version, [*same, push_id]

    # --- from the servers --------------------------------------------------------------------------------------------
    def next_order(self) -> Order | None:
        """Returns the next order of the run, or None if there is none before another event or `seconds_left`."""
        now = self._order_done()
        if self._idle_since is not None:
            self._idle_seconds, self._idle_since = self._idle_seconds + now - self._idle_since, None
        apply = self._next_update() if self._updates_left else None
        pushes = {}
        if apply is not None:
            # Tickets follow the update on each server, so the ledger need not wait for it.
            self._ledger.applied(apply)
            admitted = [
                [p.push_id, p.worker, *p.batches[0], p.base_version, p.place, p.stream_index, p.staleness, p.rows]
                for p in apply.pushes
            ]  # fmt: skip
            self._ready, self._applying = None, ["applied", apply.version, admitted, now]
            self._record.append(self._applying)
            self._updates_left -= 1
            pushes = {
                push.push_id: self._stored[push.push_id][1]
                for push in apply.pushes
                if push.push_id in self._stored
            }
            self._delete([*pushes, *apply.unused])
        self._dispatch(now)
        if self._updates_left and apply is None and self._next_update() is not None:
            return self.next_order()  # A push that blocked the update was given up.
        is_last = bool(self._wanted or self._too_few) or now >= self._ends_at or self._ledger.epoch_finished
        if not (is_last or self._updates_left):
            is_last = not self._looks_ahead or self._next_update() is not None
        self._note_drops()
        if apply is None and self._ready is None:
            pushes = self._next_merge()
        if not (pushes or self._tickets or is_last):
            self._idle_since = self._clock()
            return None
        deleted, self._deleted, tickets, self._tickets = self._deleted, [], self._tickets, []
        if apply is None:
            return Order(pushes, 1.0, True, deleted, tickets, is_last, is_merge=bool(pushes))
        is_fresh = not any(push.staleness for push in apply.pushes)
        return Order(pushes, apply.factor, is_fresh, deleted, tickets, is_last)

    @property
    def seconds_left(self) -> float:
        """The time until the run ends at the latest, or the ledger has more to dispatch."""
        timer = math.inf if self._is_paused else self._ledger.seconds_to_wait
        return min(self._ends_at - self._clock(), timer)

    def _next_update(self) -> Apply | None:
        if self._ready is None:
            self._ready = self._ledger.next_apply()
            if self._ready is not None:
                self._record.append(["admitted"])
        return self._ready

    def _next_merge(self) -> dict[int, Arrival]:
        for worker, (base, held) in [entry for entry in self._held.items() if len(entry[1][1]) > 1]:
            pushes = {push_id: self._stored[push_id][1] for push_id in held if push_id in self._stored}
            if len(pushes) > 1:
                first, *others = pushes
                rows, weight, counted_rows = map(
                    sum, zip(*(push[:3] for push in pushes.values()), strict=True)
                )
                self._stored[first], self._held[worker] = (
                    (worker, Arrival(rows, weight, counted_rows)),
                    (base, [first]),
                )
                self._delete(others)
                return pushes
            self._held[worker] = base, list(pushes)
        return {}

    def _order_done(self) -> float:
        now = self._clock()
        if self._applying is not None:
            self._applying.append(now)
            self._applying = None
        if not self._tickets:
            for flight in self._issued:
                flight.issued_at = now
            self._issued = []
        return now

    def _dispatch(self, now: float) -> None:
        if self._is_paused:
            return
        num_drops = self._ledger.num_drops
        try:
            dispatches = self._ledger.dispatches()
        except TooFewWorkers as error:
            self._too_few = error
            return
        if dispatches or self._ledger.num_drops > num_drops:
            self._record.append(["dispatched", [dispatch.push_id for dispatch in dispatches]])
        for dispatch in dispatches:
            flight = _Flight(dispatch, self._earlier_run_seconds + now - self._began_at, issued_at=now)
            self._flights[dispatch.worker] = self._without_ticket[dispatch.worker] = flight
        for worker, flight in list(self._without_ticket.items()):
            self._issue(worker, flight)

    def _issue(self, worker: int, flight: _Flight) -> None:
        """Issues the ticket of a push, or asks for a loop that can read its batch."""
        loop, dispatch = self._loops.get(worker), flight.dispatch
        if loop is not None and loop.cursors is None:
            return
        request = Request.of(dispatch.batches[0], dispatch.following, dispatch.part, self._stride)
        cursors = loop.cursors if loop and loop.cursors else []
        if loop is None or (iterator := nearest(cursors, *request[:2])) is None:
            self._stop(worker)
            loop = self._loops[worker] = _Loop(next(self._loop_numbers))
            self._wanted.append([worker, loop.number, *request[:2]])
            return
        command = advance(cursors, iterator, request)
        self._tickets.append(
            Ticket(
                worker,
                loop.number,
                iterator,
                dispatch.push_id,
                dispatch.stream_index,
                command,
                cursors[iterator],
            )
        )
        flight.loop = loop
        self._issued.append(self._without_ticket.pop(worker))

    def _stop(self, worker: int) -> None:
        if (loop := self._loops.pop(worker, None)) is not None:
            self._tickets.append(Ticket(worker, loop.number))

    def _delete(self, push_ids: list[int]) -> None:
        self._deleted += [push_id for push_id in push_ids if self._stored.pop(push_id, None) is not None]

    def _note_drops(self) -> None:
        new, self._num_drops = self._ledger.num_drops - self._num_drops, self._ledger.num_drops
        for dropped in list(self._ledger.drops)[-new:] if new else ():
            self._delete([dropped.push_id])
            self._record.append(["dropped", dataclasses.asdict(dropped)])
