"""Runs transactions on whichever workers are available, and regroups after a loss.

A transaction is a function that all members call in the same order, and that changes no state before its last
collective has completed. Members therefore differ by at most one committed transaction. After a loss they either all
repeat it, or those that are behind replay the results that the others received.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from absl import logging

from tfdist_ext._src.base import errors, events
from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.collectives.elastic.active_group import ActiveGroup, Log
from tfdist_ext._src.collectives.elastic.generation import Generation, Process
from tfdist_ext._src.collectives.elastic.waiting import Following, JobFinished, Waiting
from tfdist_ext._src.collectives.hosts import Hosts
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.collectives.subgroup import Subgroup
from tfdist_ext._src.collectives.transport import topology
from tfdist_ext._src.collectives.transport.addresses import Address

_T = TypeVar("_T")
RECOVERABLE = (errors.PeerLostError, errors.CollectiveTimeoutError)
# A transaction that times out this often with ever new generations will not succeed.
_MAX_TIMEOUTS = 3
# The least time between two interruptions of training for one waiting process.
_ADMIT_AGAIN_SECONDS = 2.0


class LeftBehind(Exception):  # noqa: N818 - a signal to the Keras loop, not an error
    """The other workers train without this one, which must catch up and be admitted."""


class Session:
    """The elastic job as one worker sees it. Runs on the main thread.

    Args:
        waiting: Finds generations.
        connect: Returns the connected group of a generation.

    Attributes:
        group: The collectives of the open transaction.
        count: The committed transactions, or None while this worker has no training state.
        generation: The generation that this worker last ran in.
        describe_step: Returns the number of updates, for events.
    """

    def __init__(self, waiting: Waiting, connect: Callable[[Generation], ProcessGroup]):
        self.waiting = waiting
        hosts = Hosts.of(Address.parse(address).host for address in waiting.addresses)
        self.group = ActiveGroup(waiting.worker, waiting.names, hosts)
        self.count: int | None = 0
        self.generation: Generation | None = None
        self.describe_step: Callable[[], int | None] = lambda: None
        self._connect = connect
        self._everyone: ProcessGroup | None = None
        # The members with state, which are the first ones.
        self._trainers: ProcessGroup | None = None
        self._replay: Log | None = None
        self._alone = ProcessGroup.connect([waiting.addresses[waiting.worker]], 0, task_names=[waiting.name])
        self._failure: errors.CollectiveError | None = None
        self._num_timeouts = 0
        self._paused_at: float | None = None
        self._trained_with: list[Process] = []
        self._interrupted_at: dict[Process, float] = {}

    @property
    def is_leader(self) -> bool:
        """Whether this worker is the most senior one with state."""
        is_first = self.generation is not None and self.generation.processes[0].worker == self.group.rank
        return is_first and self.count is not None

    @property
    def members(self) -> ProcessGroup | None:
        """The group of the generation's members; None between generations."""
        return self._everyone

    @property
    def active_workers(self) -> list[int]:
        """The workers that last trained together with this one."""
        return sorted(process.worker for process in self._trained_with)

    def wait_for_leader(self) -> str | None:
        """Waits for the end of the last leader's program. Returns its name if it is lost first."""
        if self.count is None or not self._trained_with or self.is_leader:
            return None
        leader = self._trained_with[0]
        return None if self.waiting.has_finished(leader) else self.waiting.names[leader.worker]

    def finish(self, has_succeeded: bool) -> None:
        """Closes the connections. After a success, first tells the launcher and the other workers."""
        count = self.count if has_succeeded else None
        if count is not None:
            elastic_launch.announce_end([self.waiting.names[one.worker] for one in self._trained_with])
        self.waiting.finish(count)

    # Members with state.

    def transact(
        self,
        function: Callable[[], _T],
        admit: Callable[[], tuple[bytes, Callable[[ProcessGroup], None]]] | None = None,
    ) -> _T:
        """Runs a function whose collectives go through `group`, and commits it.

        Args:
            function: The transaction. It may be called several times.
            admit: Given where new members can enter. Returns the progress that they must catch up with, and the
                leader's function that sends them the state.

        Raises:
            LeftBehind: The others continued without this worker.
            WorkersLostError: No generation formed in time.
        """
        if admit is not None:
            self._interrupt_for_candidates()
        while True:
            self._ensure_group(may_be_done=False)
            with self._recovering():
                if admit is not None and self._replay is None and self._everyone is not self._trainers:
                    self._admit(*admit())
                return self._run(function)

    def agree(self, function: Callable[[ProcessGroup], None]) -> None:
        """Runs a repeatable function of the members with state, leader first, until it has ended on all of them."""

        def run() -> None:
            if self._replay is None:
                assert self._trainers is not None
                function(self._trainers)
                self._trainers.barrier("elastic/agreed")

        while True:
            if not self._ensure_group(may_be_done=True):
                return
            with self._recovering():
                return self._run(run)

    @contextlib.contextmanager
    def alone(self) -> Iterator[None]:
        """Runs collectives on this worker only, outside of the sequence of transactions."""
        self.group.begin(self._alone, Log((self.group.rank,)))
        try:
            yield
        finally:
            self.group.end(is_committed=False)

    def evict(self, worker: int) -> None:
        """Regroups without a member, at the next transaction."""
        assert self.generation is not None
        self.waiting.evict(next(one for one in self.generation.processes if one.worker == worker))
        self._leave()

    def regroup(self, *, keeps_state: bool) -> None:
        """Ends the generation. Runs on all members; those that give up their state catch up with the others."""
        self._leave()
        self.count, self._trained_with = self.count if keeps_state else None, []

    def _run(self, function: Callable[[], _T]) -> _T:
        assert self.count is not None
        if self._replay is None:
            self._report_change()
            self.group.begin(self._trainers, Log(tuple(process.worker for process in self._trained_with)))
        else:
            self.group.begin(None, self._replay)
        try:
            result = function()
        except BaseException:
            self.group.end(is_committed=False)
            raise
        self.group.end(is_committed=True)
        self.count, self._replay, self._num_timeouts = self.count + 1, None, 0
        return result

    def _interrupt_for_candidates(self) -> None:
        if not self.is_leader or self._everyone is not self._trainers or self._trainers is None:
            return
        for process in self.waiting.admissible():
            if time.monotonic() - self._interrupted_at.get(process, 0.0) >= _ADMIT_AGAIN_SECONDS:
                self._interrupted_at[process] = time.monotonic()
                self._leave()

    def _admit(self, progress: bytes, send: Callable[[ProcessGroup], None]) -> None:
        assert self._everyone is not None
        self._paused_at = self._paused_at or time.monotonic()
        header = json.dumps([self.count, progress.decode()]).encode() if self.is_leader else b""
        self._everyone.all_gather_bytes(header, name="elastic/admission", stream="admission")
        if self.is_leader:
            send(self._with_new_members())
        self._complete_admission()

    def _with_new_members(self) -> ProcessGroup:
        assert self._everyone is not None and self.generation is not None
        new = [rank for rank, member in enumerate(self.generation.members) if member.committed is None]
        return Subgroup(self._everyone, [0, *new])

    def _complete_admission(self) -> None:
        assert self._everyone is not None
        self._everyone.barrier("elastic/admitted", stream="admission")
        self._trainers = self._everyone

    # Workers without state.

    def follow(self, following: Following) -> tuple[Mapping[str, Any], int | None]:
        """Waits for admission, or for news of the group's progress.

        Returns:
            The progress. If this worker is admitted there, the count to pass to `enter`; otherwise None.
        """
        while True:
            if self._everyone is None and not self._regroup(following):
                assert self.waiting.progress is not None
                return self.waiting.progress, None
            with self._recovering():
                assert self._everyone is not None
                future = self._everyone.submit_all_gather_bytes(
                    b"", name="elastic/admission", stream="admission"
                )
                count, progress = json.loads(self.waiting.result_of(future)[0])
                return json.loads(progress), count

    def enter(self, count: int, receive: Callable[[ProcessGroup], None]) -> None:
        """Receives the state from the leader after catching up. `count` stays None if a worker is lost meanwhile."""
        with self._recovering():
            receive(self._with_new_members())
            self.count, self.group.previous = count, None
            self._complete_admission()

    # Generations.

    @contextlib.contextmanager
    def _recovering(self) -> Iterator[None]:
        """Suppresses any exception if the group has lost a member, since TensorFlow does not keep its type."""
        try:
            yield
        except Exception:
            if self._replay is not None or not self._has_failed():
                raise
            self._leave()
            self._num_timeouts += self.count is not None and isinstance(
                self._failure, errors.CollectiveTimeoutError
            )
            if self._num_timeouts >= _MAX_TIMEOUTS and self._failure is not None:
                raise self._failure from None

    def _has_failed(self) -> bool:
        return self._everyone is not None and isinstance(self._everyone.last_failure, RECOVERABLE)

    def _leave(self) -> None:
        group, self._everyone, self._trainers = self._everyone, None, None
        self._paused_at = self._paused_at or time.monotonic()
        if group is not None:
            self._failure = group.last_failure
            # Closing waits for members that are unreachable but have not timed out yet.
            threading.Thread(target=group.close, name="tfdist_ext leaves a generation", daemon=True).start()

    def _ensure_group(self, may_be_done: bool) -> bool:
        """Regroups if necessary. Returns False if `may_be_done` and the job has ended with this transaction."""
        if self._replay is None and self._has_failed():
            self._leave()
        while self.count is not None and self._trainers is None and self._replay is None:
            try:
                self._regroup(None)
            except JobFinished as finished:
                if not may_be_done or self.count is None or finished.count != self.count + 1:
                    raise
                self.count += 1
                return False
        if self.count is None:
            raise LeftBehind
        return True

    def _regroup(self, following: Following | None) -> bool:
        """Connects to the next generation. Returns False if this worker is behind one that runs."""
        found = self.waiting.find(self.count, self._connect, self._failure, following)
        if found is None:
            if self.count is not None:
                logging.info(
                    "%s is behind the other workers, and catches up to join them.", self.waiting.name
                )
            self.count, self._trained_with, self._paused_at = None, [], None
            return False
        self.generation, self._everyone = found
        counts = [member.committed for member in self.generation.members if member.committed is not None]
        if self._everyone.rank >= len(counts):
            self.count, self._trained_with = None, []
            return True
        is_whole = len(counts) == self._everyone.size
        self._trainers = self._everyone if is_whole else Subgroup(self._everyone, range(len(counts)))
        with self._recovering():
            self._share_log(self._everyone, counts)
        return True

    def _share_log(self, everyone: ProcessGroup, counts: Sequence[int]) -> None:
        behind = [rank for rank, count in enumerate(counts) if count < max(counts)]
        ranks = [counts.index(max(counts)), *behind]
        if behind and everyone.rank in ranks:
            group = Subgroup(everyone, ranks)
            log = (self.group.previous if group.rank == 0 else None) or Log(())
            log = log.broadcast(group)
            self._replay = log if group.rank else None

    def _report_change(self) -> None:
        """Logs and emits the change of membership, before the first transaction of the new members."""
        assert self.generation is not None and self._trainers is not None
        if self._paused_at is None and len(self._trained_with) == self._trainers.size:
            return
        before, now = self._trained_with, self.generation.processes[: self._trainers.size]
        seconds = 0.0 if self._paused_at is None else time.monotonic() - self._paused_at
        self._trained_with, self._paused_at = now, None
        if set(before) == set(now):
            return
        names = self.waiting.names
        earlier, current = set(before), set(now)
        members = {process.worker for process in self.generation.processes}
        change = _Change(
            members=[names[worker] for worker in self.active_workers],
            lost=[names[one.worker] for one in before if one not in current],
            joined=[names[one.worker] for one in now if before and one not in earlier],
            spares=[names[worker] for worker, _ in self.generation.offers if worker not in members],
        )
        events.emit(
            "membership_changed",
            task=self.waiting.name,
            generation=self.generation.number,
            leader=names[now[0].worker],
            step=self.describe_step(),
            seconds=seconds,
            **dataclasses.asdict(change),
        )
        is_news = bool(before) or len(now) < self.waiting.limits.max_workers
        logging.log(
            logging.WARNING if is_news and self.is_leader else logging.INFO, "%s", change.describe(seconds)
        )


@dataclasses.dataclass(frozen=True)
class _Change:
    members: list[str]
    lost: list[str]
    joined: list[str]
    spares: list[str]

    def describe(self, seconds: float) -> str:
        causes = [
            f"{topology.listed(names)} {verb}"
            for names, verb in ((self.lost, "left"), (self.joined, "joined"))
            if names
        ]
        training = f"on {len(self.members)} of the workers ({topology.listed(self.members)})"
        if not causes:
            return f"Elastic training runs {training}. Others can join at any time."
        return (
            f"{' and '.join(causes)}. Training continues {training} after a pause of {seconds:.1f} s, with the same "
            "global batches; no action is needed."
        )
