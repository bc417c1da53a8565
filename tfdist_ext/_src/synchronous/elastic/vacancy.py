"""Covers the time from the loss of a worker of a fixed job until its replacement has joined.

The elastic protocol forms a generation of the survivors, in which they go on training, and then one of all workers.
The strategy's process group takes over the connections of the second.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tfdist_ext._src.base import errors
from tfdist_ext._src.collectives.elastic.active_group import ActiveGroup, Log
from tfdist_ext._src.collectives.elastic.generation import (
    Generation,
    Limits,
    Member,
    Process,
    is_majority,
)
from tfdist_ext._src.collectives.elastic.rendezvous import Rendezvous
from tfdist_ext._src.collectives.elastic.waiting import Following, Waiting
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.synchronous.process_groups import GroupMembership

_POLL_SECONDS = 0.1


class Vacancy:
    """One worker's part in a replacement. It listens until `close`.

    Args:
        extended: The strategy's extended object.
        addresses: Where each worker runs the protocol.
        lost: The worker that is replaced. It may be this one.
        timeout_seconds: How long the replacement may take.
    """

    def __init__(self, extended: Any, addresses: Sequence[str], lost: int, timeout_seconds: float):
        self._extended, self._lost, self._timeout_seconds = extended, lost, timeout_seconds
        self._membership: GroupMembership = extended.membership
        self._group = group = self._membership.group
        self._deadline = time.monotonic() + timeout_seconds
        self._others = tuple(worker for worker in range(group.size) if worker != lost)
        self._survivors: ProcessGroup | None = None
        self._everyone: ProcessGroup | None = None
        self._active = ActiveGroup(group.rank, group.task_names, group.hosts)
        limits = Limits(num_workers=group.size, min_workers=group.size - 1, max_workers=group.size)
        options = self._membership.options
        self._rendezvous = Rendezvous(
            addresses, group.task_names, group.rank, limits, hello={}, check_hello=lambda _: None,
            secret=options.secret, insecure=options.insecure, peer_timeout_seconds=options.peer_timeout_seconds,
            incarnation=int(group.rank == lost),
        )  # fmt: skip
        self._waiting = Waiting(
            self._rendezvous, addresses, group.task_names, limits,
            timeout_seconds=timeout_seconds, start_timeout_seconds=timeout_seconds,
        )  # fmt: skip
        if group.rank != lost:  # The fixed group was the first generation.
            members = tuple(Member(Process(worker, 0), "", 0) for worker in range(group.size))
            with self._rendezvous.changed:
                self._rendezvous.membership.establish(Generation(0, 0, members, ()))
            self._rendezvous.publish()

    @property
    def is_first_survivor(self) -> bool:
        """Whether this is the lowest worker that has not been lost."""
        return self._group.rank == self._others[0]

    def regroup(self, step: int, *, may_train: bool, interrupt: Callable[[], None]) -> bool:
        """Gives the lost worker's share of the following steps to the survivors, if they can train.

        Args:
            step: The number of steps that this worker has committed.
            may_train: Whether this worker can.
            interrupt: See `Waiting`.

        Returns:
            Whether they train. They need a majority, and the same number of steps.
        """
        if not is_majority(self._others, range(self._group.size)):
            return False
        self._waiting.interrupt = interrupt
        try:
            members = self._find(step)
        finally:
            self._waiting.interrupt = lambda: None
        if [member.committed for member in members] != [step] * len(self._others):
            return False
        self._extended.groups.world.forget_pending()
        self._extended.groups.world.group = self._active
        self._extended.pacing.enter(self._survivors, self._others)
        return self.continues(may_train=may_train)

    def continues(self, *, may_train: bool) -> bool:
        """Returns whether the survivors run another step: while all of them can, and the replacement is not ready."""
        assert self._survivors is not None
        stops = not may_train or self._is_replacement_ready or time.monotonic() > self._deadline
        if self._survivors.all_reduce(np.int64(stops), name="replacement/stop"):
            return False
        self._active.begin(self._survivors, Log(self._others))
        return True

    def fill(self, step: int | None) -> None:
        """Waits for all workers, and connects the strategy to them. The replacement passes no step.

        Raises:
            WorkersLostError: The replacement was not ready in time.
        """
        with self._rendezvous.changed:
            self._rendezvous.membership.require_everyone()
        # The others wait quietly while this worker has not stopped.
        while self._everyone is None and self.is_first_survivor and not self._is_replacement_ready:
            self._check_deadline()
            time.sleep(_POLL_SECONDS)
        while self._everyone is None:
            self._check_deadline()
            step = step if self._find(step) else None
        self._membership.take_over(self._everyone)
        self._extended.pacing.enter(self._everyone, range(self._group.size))

    def close(self) -> None:
        """Ends the protocol, and the group of the survivors."""
        self._extended.groups.world.forget_pending()
        self._extended.groups.world.group = self._group
        self._leave()
        _in_background(self._rendezvous.close)

    @property
    def _is_replacement_ready(self) -> bool:
        with self._rendezvous.changed:
            peer = self._rendezvous.membership.peers.get(self._lost)
        return peer is not None

    def _check_deadline(self) -> None:
        if time.monotonic() > self._deadline:
            name = self._group.task_names[self._lost]
            raise errors.WorkersLostError(
                f"The replacement of {name} was not ready after {self._timeout_seconds:.0f} s. The last step is "
                "saved; restart all workers to resume from it.",
                tasks=(name,),
            )

    def _find(self, step: int | None) -> Sequence[Member]:
        """Connects to the next generation, and returns its members. Returns none if it has left this worker out."""
        self._leave()
        found = self._waiting.find(step, self._connect, None, Following(lambda *_: False, is_ready=True))
        if found is None:
            return ()
        generation, group = found
        if group.size == self._group.size:
            self._everyone = group
        else:
            self._survivors = group
        return generation.members

    def _connect(self, generation: Generation) -> ProcessGroup:
        addresses = {member.process.worker: member.address for member in sorted(generation.members)}
        return self._membership.connect(addresses, f"generation {generation.number}")

    def _leave(self) -> None:
        group, self._survivors = self._survivors, None
        if group is not None:
            _in_background(group.close)


def _in_background(close: Callable[[], None]) -> None:
    """Closing waits for the peers."""
    threading.Thread(target=close, name="tfdist_ext leaves a generation", daemon=True).start()
