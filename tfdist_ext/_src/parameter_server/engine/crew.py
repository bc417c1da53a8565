"""Decides which workers train, and tells a ledger when they join or leave."""

from __future__ import annotations

from collections.abc import Callable

from tfdist_ext._src.cluster.run_records.recording.listener import LISTENER
from tfdist_ext._src.parameter_server.engine.active_workers import ActiveWorkers
from tfdist_ext._src.parameter_server.engine.evictor import Evictor
from tfdist_ext._src.parameter_server.engine.roster import Roster
from tfdist_ext._src.parameter_server.engine.warm_start import WarmStart
from tfdist_ext._src.parameter_server.engine.worker_threads import WorkerThreads


class Crew:
    """The workers of one driver, which calls all methods under its lock.

    Args:
        threads: The workers' threads.
        joined: Called with a worker that may train from now on.
        lost: Called with a worker that may not.
        version: Returns the number of applied updates.
        warm_start_steps: The number of initial updates that a single worker computes.
        active: The selection of an elastic job, or None to use all workers.
        evictor: Evicts slow workers from that selection, or None.
    """

    def __init__(
        self,
        threads: WorkerThreads,
        joined: Callable[[int], None],
        lost: Callable[[int], None],
        version: Callable[[], int],
        warm_start_steps: int = 0,
        active: ActiveWorkers | None = None,
        evictor: Evictor | None = None,
    ):
        self._threads, self._joined, self._lost, self._version = threads, joined, lost, version
        self._active, self._evictor = active, evictor
        self._start, self._roster = WarmStart(warm_start_steps), Roster()
        # Workers that were reported lost, although `members` may still list them, as during a retry.
        self._away: set[int] = set()

    def begin_epoch(self) -> None:
        """Catches up, and starts to time the workers."""
        self.catch_up()
        if self._evictor is not None:
            LISTENER.add_receiver(self._evictor.receive)

    def end_epoch(self) -> None:
        """Stops timing the workers."""
        if self._evictor is not None:
            LISTENER.remove_receiver(self._evictor.receive)

    def catch_up(self) -> None:
        """Reports the workers that left, joined or both while another driver had them."""
        self._away.clear()
        self._select()

    def evict_straggler(self) -> bool:
        """Reports an evicted worker as lost, so that others recompute its batches. Returns whether there was one."""
        if self._evictor is None or not self._evictor.check(self._available()):
            return False
        self._select()
        return True

    def applied(self) -> None:
        """Lets the other workers join when the warm start is over."""
        self._let_train(self._start.applied(self._version()))

    def worker_lost(self, index: int) -> None:
        """See `worker.Owner`."""
        self._lose(index)
        if self._active is not None:
            self._away.add(index)
            self._select()

    def worker_joined(self, index: int) -> None:
        """See `worker.Owner`."""
        incarnation = self._threads.members.incarnations().get(index)
        if self._active is not None:
            self._away.discard(index)
            self._select()
        elif incarnation is not None and self._roster.joined(index, incarnation):
            self._let_train(self._start.joined(index, self._version()))

    def _select(self) -> None:
        members = self._available()
        if self._active is not None:
            members = {index: members[index] for index in self._active.select(members)}
        lost, joined = self._roster.changes(members)
        for index in lost:
            self._lose(index)
        for index in joined:
            self._let_train(self._start.joined(index, self._version()))

    def _available(self) -> dict[int, int]:
        incarnations = self._threads.members.incarnations()
        return {index: incarnation for index, incarnation in incarnations.items() if index not in self._away}

    def _let_train(self, workers: list[int]) -> None:
        for index in workers:
            self._joined(index)

    def _lose(self, index: int) -> None:
        if self._evictor is not None:
            self._evictor.forget(index)
        self._roster.lost(index)
        self._lost(index)
        self._let_train(self._start.lost(index, self._version()))
