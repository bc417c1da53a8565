"""What happens to each push? The one place that decides, and keeps the accounts.

A state machine without threads or clock of its own; the engine calls it under a lock and does what it says.
The policy's rule decides, this class carries out: every transition ends with the rule settling what has
arrived, and leaves each push in exactly one state.

    joined -> begin_epoch -> [ dispatches -> arrived -> next_apply -> applied ] ... -> close_epoch
"""

from __future__ import annotations

import dataclasses
import math
import time
from collections.abc import Callable, Collection, Sequence

from tfdist_ext._src.parameter_server.update_policies.accounts import Accounts
from tfdist_ext._src.parameter_server.update_policies.arguments import require_choice, require_count
from tfdist_ext._src.parameter_server.update_policies.damping import factor
from tfdist_ext._src.parameter_server.update_policies.exceptions import TooFewWorkers
from tfdist_ext._src.parameter_server.update_policies.invariants import check
from tfdist_ext._src.parameter_server.update_policies.leases import Leases
from tfdist_ext._src.parameter_server.update_policies.messages import nobody_there, step_applied_now
from tfdist_ext._src.parameter_server.update_policies.records import (
    Apply,
    Batch,
    Dispatch,
    DroppedPush,
    Verdict,
)
from tfdist_ext._src.parameter_server.update_policies.rule import Drop, Policy, ReservingRule, TimedRule
from tfdist_ext._src.parameter_server.update_policies.state import PushRecord, State, Status, WorkerRecord
from tfdist_ext._src.parameter_server.update_policies.statistics import Statistics


class Ledger:
    """Tracks the pushes of parameter server training and enforces the update policy.

    No worker is live before `joined`. A worker computes one push at a time, and is busy until that push has
    come, whatever was decided about it meanwhile.

    Args:
        policy: `Synchronous`, `BoundedStaleness`, `Asynchronous` or a custom policy; see `rule.py`.
        num_workers: Number of workers of the cluster: the places of a round.
        too_few_workers: With fewer live workers than a step needs (the quorum of `Synchronous`, else one):
            "wait" reassigns the work to live workers and blocks if there are none, "shrink" makes
            rounds smaller, "fail" raises `TooFewWorkers` from `dispatches`.
        requeue_dropped: Whether the batches of dropped pushes are read again.
        fetch_every_steps: Batches a worker may compute on one copy of the variables.
        push_every_steps: Consecutive batches of a push.
        version: Updates the variables have seen already.
        clock: Gives seconds.
    """

    def __init__(
        self,
        policy: Policy,
        num_workers: int,
        *,
        too_few_workers: str = "wait",
        requeue_dropped: bool = False,
        fetch_every_steps: int = 1,
        push_every_steps: int = 1,
        version: int = 0,
        clock: Callable[[], float] = time.monotonic,
    ):
        require_count("num_workers", num_workers, at_least=1)
        require_count("fetch_every_steps", fetch_every_steps, at_least=1)
        require_count("push_every_steps", push_every_steps, at_least=1)
        require_count("version", version)
        require_choice("too_few_workers", too_few_workers, ("wait", "shrink", "fail"))
        self._rule = policy.rule(num_workers, too_few_workers)
        if self._rule.needs_fresh_variables and fetch_every_steps > 1:
            raise ValueError(
                f"Argument `fetch_every_steps` must be 1 with {policy!r}; received {fetch_every_steps}. Try 1."
            )
        self._damping = policy.damping
        self._fails = too_few_workers == "fail"
        self._requeue_dropped = requeue_dropped
        self._open = False
        self._held_at: float = math.inf
        self._apply: Apply | None = None
        self._state = State(Leases(1, [0]), num_workers, fetch_every_steps, version)
        self._state.clock = clock
        self._push_every_steps = push_every_steps
        self._readers = self._rule.readers if isinstance(self._rule, ReservingRule) else None
        self._timer = self._rule.seconds_to_wait if isinstance(self._rule, TimedRule) else None
        self._accounts = Accounts(self._state, push_every_steps, clock)

    @property
    def version(self) -> int:
        """Updates applied so far."""
        return self._state.version

    @property
    def steps_left(self) -> int | None:
        """Updates after which the open epoch ends, or None where the data end it."""
        return None if math.isinf(self._state.steps_left) else int(self._state.steps_left)

    @property
    def statistics(self) -> Statistics:
        """Counts per worker."""
        return self._accounts.statistics

    @property
    def drops(self) -> Sequence[DroppedPush]:
        """The last thousand dropped pushes."""
        return self._accounts.drops

    @property
    def num_drops(self) -> int:
        """How many pushes were dropped in all."""
        return self._accounts.num_drops

    @property
    def is_applying(self) -> bool:
        """True between `next_apply` and the report of what came of it."""
        return bool(self._state.applying)

    @property
    def seconds_to_wait(self) -> float:
        """The time after which `dispatches` should be called again, even if nothing has happened; or infinity."""
        return math.inf if self._timer is None or self.epoch_finished else max(0.0, self._timer(self._state))

    @property
    def epoch_finished(self) -> bool:
        """True if no epoch is open, or nothing will be applied in it any more."""
        state = self._state
        if not self._open or state.applying:
            return not self._open
        return state.steps_left <= 0 or not (state.leases.has_unread or state.unapplied)

    def begin_epoch(self, leases: Leases, max_steps: int | None = None) -> None:
        """Opens an epoch; every worker fetches the variables before its first push.

        Args:
            leases: The batches; those of an earlier epoch go on where it stopped.
            max_steps: Updates after which the epoch ends; None: when the data does.
        """
        if self._open:
            raise RuntimeError("An epoch is open. Call `close_epoch` first.")
        if max_steps is not None:
            require_count("max_steps", max_steps)
        self._open, self._held_at = True, math.inf
        self._state.leases = leases
        self._state.steps_left = math.inf if max_steps is None else max_steps
        for worker in self._state.workers.values():
            worker.cached_version = worker.idle_since = None
        self._lease()
        self._rule.begin_epoch(self._state)

    def allow_steps(self, num_steps: int) -> None:
        """Moves the end of an epoch with `max_steps` back."""
        self._state.steps_left += num_steps

    def hold_at(self, version: int) -> None:
        """Starts no push on this version or a later one, until the next call or epoch."""
        self._held_at = version

    def close_epoch(self, reads_again: bool = False) -> None:
        """Ends the epoch: what is not applied by now is dropped, and read again if so wished.

        Args:
            reads_again: True if training continues with the same leases: no batch is lost, whatever the policy.
        """
        if self._state.applying:
            raise RuntimeError(
                f"Step {self.version} is being applied. Call `applied` or `apply_failed` first."
            )
        again = True if reads_again else None
        drops = [
            Drop(record, "the epoch ended without it", again) for record in self._state.unapplied.values()
        ]
        self._drop(drops)
        self._open = False
        self._settle()

    def joined(self, worker: int) -> None:
        """Records that a worker joined or rejoined; it has no variables and computes nothing."""
        if worker in self._state.workers and self._state.workers[worker].live:
            self.lost(worker)
        record = self._state.workers.setdefault(worker, WorkerRecord())
        self._state.workers = dict(sorted(self._state.workers.items()))
        record.live = True
        record.incarnation += 1
        self._state.changed(worker)
        self.statistics.of(worker).num_joined += 1
        self._lease()
        self._settle()

    def lost(self, worker: int) -> None:
        """A worker is gone, with all it computes and holds; a step being applied decides for itself."""
        record = self._state.workers.get(worker)
        if record is None or not record.live:
            return
        self._accounts.lose_all_of(worker)
        self._state.speeds.forget(worker)
        self._state.workers[worker] = WorkerRecord(incarnation=record.incarnation)
        self._state.changed(worker)
        self._lease()
        self._settle()

    def dispatches(self) -> list[Dispatch]:
        """Starts all that may start now.

        Returns:
            The pushes to compute, in flight from here on.

        Raises:
            TooFewWorkers: If a step needs more live workers, and the user asked for an error.
        """
        started: list[Dispatch] = []
        if self.epoch_finished or self.version >= self._held_at:
            return started
        if self._fails:
            num_needed, live = self._rule.num_needed(self._state), self._state.live()
            if len(live) < num_needed:
                raise TooFewWorkers(tuple(live), num_needed)
        while True:
            started += [self._accounts.start(choice) for choice in self._rule.choices(self._state)]
            if drops := self._rule.give_up(self._state):
                self._drop(drops)
                self._settle()
            # Training must not stand still for the batches of workers that cannot start.
            elif self._state.unapplied or not self._state.leases.cancel_reservations():
                return self._with_reservations(started)

    def _with_reservations(self, started: list[Dispatch]) -> list[Dispatch]:
        """Reserves the next batches of a pool, and tells the workers that start now which are theirs."""
        state, leases = self._state, self._state.leases
        if not (started and leases.looks_ahead and self._readers):
            return started
        readers = self._readers(state)
        if lacking := leases.lacking_reservation(readers):
            longest, seconds = self._longest_push_to_reserve(readers), state.speeds.seconds
            # Waiting workers come first, as their turn does.
            starting = {one.worker: turn for turn, one in enumerate(started)}
            for worker in sorted(lacking, key=lambda worker: starting.get(worker, -1)):
                if seconds.get(worker, 0.0) <= longest:
                    leases.reserve(worker, self._push_every_steps)
        return [
            dataclasses.replace(one, following=one.following or leases.reserved_for(one.worker))
            for one in started
        ]

    def _longest_push_to_reserve(self, readers: list[int]) -> float:
        """Returns the duration above which the others would finish the pass before a worker has done two pushes."""
        speeds, left = self._state.speeds, self._state.leases.num_fresh
        if left is None or not speeds.knows(readers):
            return math.inf
        rates = [1 / speeds.seconds[reader] for reader in readers]
        return (left / self._push_every_steps / sum(rates) + 3 / max(rates)) / 2

    def arrived(self, push_id: int, rows: int) -> Verdict:
        """A worker has computed a push.

        Args:
            push_id: The push.
            rows: Rows of its batches.

        Returns:
            What becomes of it.

        Raises:
            ShardMismatch: If another reading of the shard has ended before one of its batches.
        """
        record = self._computed(push_id)
        if record is None:
            return Verdict("dropped", "it is no longer pending")
        self._accounts.arrive(record, rows)
        self._settle()
        return self._accounts.verdict(record)

    def ran_out(self, push_id: int, batch: Batch) -> None:
        """A worker found that a batch of its push does not exist: the shard ends there.

        The batches before it, if any, are still computed, and arrive as the rest of the push.

        Args:
            push_id: The push.
            batch: The first of its batches that does not exist.

        Raises:
            ShardMismatch: If another reading of the shard found that batch, or one behind it.
        """
        record = self._computed(push_id)
        if record is None:
            return
        if batch not in record.batches:
            raise ValueError(f"{batch} is not in push {push_id}, of {list(record.batches)}.")
        record.leases.exhausted(batch.shard, batch.position)
        self._accounts.truncate(record, record.batches.index(batch))
        self._lease()
        self._settle()

    def next_apply(self) -> Apply | None:
        """What to apply now, if a step is complete and none is being applied.

        Returns:
            The step; report it with `applied` or `apply_failed`.
        """
        state = self._state
        if state.applying or self.epoch_finished or not (records := self._rule.next_apply(state)):
            return None
        used = [record for record in records if record.rows or record.part is None] or records[:1]
        pushes = tuple(map(self._accounts.admitted, used))
        unused = tuple(
            record.push_id for record in records if len(used) < len(records) and record not in used
        )
        staleness = max(one.staleness for one in pushes)
        self._apply = Apply(self.version, pushes, factor(self._damping, staleness), unused)
        for record in records:
            state.mark(record, Status.APPLYING)
        state.applying = records
        self._settle()
        return self._apply

    def applied(self, apply: Apply) -> None:
        """A step has been applied: the variables have the next version."""
        records = self._end_of(apply)
        for record in records:
            self._accounts.apply(record)
        self._state.version += 1
        self._state.steps_left -= 1
        self._rule.on_applied(self._state, records)
        self._accounts.forget_stream_indices()
        self._settle()

    def apply_failed(self, apply: Apply, lost_push_ids: Collection[int]) -> None:
        """A step could not be applied, and no variable has changed.

        Args:
            apply: What `next_apply` returned.
            lost_push_ids: Pushes that could not be pulled. Those of workers that were lost meanwhile are too; the
                others are admitted again.
        """
        for record in self._end_of(apply):
            # A worker that was lost and came back has joined once more.
            worker = self._state.workers[record.worker]
            if record.push_id in lost_push_ids or not worker.live or worker.incarnation != record.incarnation:
                self._accounts.lose(record, "it could not be pulled")
            else:
                self._state.mark(record, Status.ADMITTED)
        self._settle()

    def waiting_for(self) -> str:
        """Describes what training is waiting for."""
        state = self._state
        if state.applying:
            return step_applied_now(state)
        if self.epoch_finished:
            return "The epoch is finished." if self._open else "No epoch is open."
        return self._rule.waiting_for(state) if state.live() else nobody_there(state)

    def check(self) -> None:
        """Asserts what must always hold; for tests."""
        check(self._state, self._accounts)

    def _computed(self, push_id: int) -> PushRecord | None:
        """The push of that id if a worker computes it; None if it was settled and its worker is free of it."""
        if not 0 <= push_id < self._accounts.num_pushes:
            raise ValueError(f"Push {push_id} was never dispatched.")
        record = self._accounts.pushes.get(push_id)
        if record is not None and self._state.workers[record.worker].computing is not record:
            raise ValueError(f"Push {push_id} has arrived before, and is {record.status.value}.")
        return record

    def _end_of(self, apply: Apply) -> list[PushRecord]:
        if apply is not self._apply:
            raise ValueError(f"Step {apply.version} is not being applied.")
        records, self._state.applying, self._apply = self._state.applying, [], None
        return records

    def _drop(self, drops: list[Drop]) -> None:
        for record, reason, read_again in drops:
            self._accounts.drop(record, reason, self._requeue_dropped if read_again is None else read_again)

    def _lease(self) -> None:
        if self._open:
            self._state.leases.set_workers(self._state.live(), self._state.num_workers)

    def _settle(self) -> None:
        self._drop(self._rule.settle(self._state))
        self._accounts.count_held()
