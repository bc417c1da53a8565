"""Waits, with a deadline, until this worker is in a generation, is behind one, or the job has finished."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from absl import logging

from tfdist_ext._src.base import errors
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.lifecycle import completion, outcome
from tfdist_ext._src.collectives.elastic.generation import Generation, Limits, Obstacle, Phase, Process
from tfdist_ext._src.collectives.elastic.rendezvous import Rendezvous
from tfdist_ext._src.collectives.future import Future
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.collectives.transport import topology
from tfdist_ext._src.collectives.transport.addresses import Address

_POLL_SECONDS = 0.2
_NOTICE_SECONDS = 20.0
# After a collective has timed out, the members that still run are the ones that caused it.
_PATIENCE_AFTER_TIMEOUT_SECONDS = 5.0
# Each doubt costs every worker a connection.
_MOST_DOUBTED = 4
# A worker is out of reach for a moment when a connection or a hub changes.
_ABSENCE_SECONDS = 5.0


class JobFinished(SystemExit):
    """Ends a waiting worker with exit code 0, because the others have finished the program.

    Attributes:
        count: The number of transactions that they committed, if known.
    """

    def __init__(self, count: int | None):
        super().__init__(0)
        self.count = count


@dataclasses.dataclass(frozen=True)
class Following:
    """How a worker without state waits.

    Attributes:
        is_news: Given the group's progress and the seconds waited, returns whether to stop waiting.
        is_ready: Whether to ask for admission. Otherwise it is admitted only if there are too few workers.
    """

    is_news: Callable[[Mapping[str, Any], float], bool]
    is_ready: bool = False


class Waiting:
    """The blocking side of a `Rendezvous`.

    Args:
        rendezvous: The protocol.
        addresses: `host:port` of every worker.
        names: Their task names.
        limits: The job's limits.
        timeout_seconds: How long to wait while no group trains.
        start_timeout_seconds: The same, before any group has trained.

    Attributes:
        interrupt: Called repeatedly during a wait. It may raise.
    """

    def __init__(
        self,
        rendezvous: Rendezvous,
        addresses: Sequence[str],
        names: Sequence[str],
        limits: Limits,
        *,
        timeout_seconds: float,
        start_timeout_seconds: float,
    ):
        self.rendezvous, self.names, self.limits = rendezvous, tuple(names), limits
        self.worker = rendezvous.membership.status.process.worker
        self.name = self.names[self.worker]
        self.interrupt: Callable[[], None] = lambda: None
        self.addresses = addresses
        self._timeout_seconds, self._start_timeout_seconds = timeout_seconds, start_timeout_seconds
        self._has_started = False
        self._connection_error: errors.StartupTimeoutError | None = None

    @property
    def progress(self) -> Mapping[str, Any] | None:
        """The latest progress that a running worker reported."""
        return self.rendezvous.progress

    def admissible(self, *, needs_vacancy: bool = True) -> list[Process]:
        """Returns the waiting processes that the next generation could take in."""
        with self.rendezvous.changed:
            membership = self.rendezvous.membership
            if needs_vacancy and not membership.has_vacancy:
                return []
            return [peer.process for peer in membership.candidates]

    def evict(self, process: Process) -> None:
        """See `Membership.evict`."""
        with self.rendezvous.changed:
            self.rendezvous.membership.evict(process)

    def finish(self, count: int | None) -> None:
        """Closes the connections. With a count, first announces that the program has ended successfully."""
        if count is not None:
            with self.rendezvous.changed:
                self.rendezvous.membership.finish(count)
            completion.mark_finished()
        self.rendezvous.close()

    def has_finished(self, process: Process) -> bool:
        """Waits while another process runs, and returns whether its program has succeeded."""
        membership = self.rendezvous.membership
        began = seen_at = time.monotonic()
        with self.rendezvous.changed:
            while not any(peer.phase is Phase.FINISHED for peer in membership.peers.values()):
                now, peer = time.monotonic(), membership.peers.get(process.worker)
                # A follower of a large job learns of changes late, so its peer may have no status.
                if process.worker in membership.status.reaches and (peer is None or peer.process == process):
                    seen_at = now
                if now - seen_at > _ABSENCE_SECONDS or now - began > outcome.LONGEST_EXPORT_SECONDS:
                    return completion.is_finished()
                self.rendezvous.changed.wait(_POLL_SECONDS)
        return True

    def result_of(self, future: Future) -> Any:
        """Waits for a collective that may take long."""
        while not future.done():
            self.interrupt()
            with contextlib.suppress(errors.CollectiveTimeoutError):
                return future.result(_POLL_SECONDS)
        return future.result()

    def find(
        self,
        count: int | None,
        connect: Callable[[Generation], ProcessGroup],
        cause: errors.CollectiveError | None,
        following: Following | None,
    ) -> tuple[Generation, ProcessGroup] | None:
        """Returns the next generation and its group, or None if one runs without this worker.

        Args:
            count: This worker's committed transactions, or None without state.
            connect: Connects the members.
            cause: Why the last generation ended, if it failed.
            following: What a worker without state waits for.

        Raises:
            JobFinished: The other workers have finished the program.
            WorkersLostError: No group trained for `timeout_seconds`.
            StartupTimeoutError: No group formed at the start.
            ConfigurationMismatchError: The other workers have different settings.
        """
        timed_out = isinstance(cause, errors.CollectiveTimeoutError)
        patience = _PATIENCE_AFTER_TIMEOUT_SECONDS if timed_out else self._timeout_seconds / 2
        membership, since = self.rendezvous.membership, time.monotonic()
        has_offered = False
        if isinstance(cause, errors.PeerLostError):
            self._doubt([cause.task])
        try:
            while True:
                with self.rendezvous.changed:
                    if count is not None and has_offered and membership.status.count is None:
                        return None
                    has_offered, self.rendezvous.progress = True, None
                    membership.offer(
                        address=self._free_address(),
                        count=count,
                        is_ready=following is not None and following.is_ready,
                        now=time.monotonic(),
                        patience_seconds=patience,
                    )
                self.rendezvous.publish()
                generation, since = self._wait(count, since, cause, following)
                if generation is None:
                    return None
                try:
                    group = connect(generation)
                except (errors.StartupTimeoutError, errors.ClusterSpecError) as error:
                    logging.warning(
                        "Generation %d could not connect, so regrouping again: %s", generation.number, error
                    )
                    self._connection_error = error if isinstance(error, errors.StartupTimeoutError) else None
                    if self._connection_error is not None:
                        self._doubt([one.partition(" at ")[0] for one in self._connection_error.missing])
                    continue
                with self.rendezvous.changed:
                    membership.establish(generation)
                self._has_started, self._connection_error = True, None
                return generation, group
        finally:
            with self.rendezvous.changed:
                if membership.status.phase is Phase.WAITING:
                    membership.withdraw()
            self.rendezvous.publish()

    def _doubt(self, names: Sequence[str]) -> None:
        for name in names[:_MOST_DOUBTED]:
            if name in self.names:
                self.rendezvous.doubt(self.names.index(name))

    def _free_address(self) -> str:
        reserved = ReservedPorts(1, excluded={Address.parse(address).port for address in self.addresses})
        reserved.release()
        return f"{self.addresses[self.worker].rpartition(':')[0]}:{reserved.ports[0]}"

    def _wait(
        self,
        count: int | None,
        since: float,
        cause: errors.CollectiveError | None,
        following: Following | None,
    ) -> tuple[Generation | None, float]:
        """Returns the decided generation or None, and the last time at which a group was known to train."""
        membership, began = self.rendezvous.membership, time.monotonic()
        noticed_at = began - _NOTICE_SECONDS + min(5.0, self._timeout_seconds / 4)
        while True:
            with self.rendezvous.changed:
                if membership.decided is None:
                    self.rendezvous.changed.wait(membership.pace * _POLL_SECONDS)
                status, now = membership.status, time.monotonic()
                if generation := membership.decided:
                    membership.begin_connecting()
                    return generation, since
                self._check_peers(status.count)
                if count is not None and status.count is None:
                    return None, since
                if self._runs_without_this_worker():
                    self._has_started, since, noticed_at = True, now, now
                    progress = self.progress if status.accepted is None else None
                    if following and progress and following.is_news(progress, now - began):
                        return None, since
                timeout = self._timeout_seconds if self._has_started else self._start_timeout_seconds
                if now - since >= timeout:
                    raise self._timeout_error(timeout, cause)
                if now - noticed_at >= _NOTICE_SECONDS and membership.obstacle is not None:
                    noticed_at = now
                    logging.warning("%s Waiting up to %.0f s more.", self._situation(), since + timeout - now)
            self.interrupt()
            self.rendezvous.probe()

    def _runs_without_this_worker(self) -> bool:
        membership = self.rendezvous.membership
        peers = (membership.peers.get(worker) for worker in membership.status.reaches)
        return membership.status.last is None and any(peer and peer.phase is Phase.RUNNING for peer in peers)

    def _check_peers(self, count: int | None) -> None:
        peers = self.rendezvous.membership.peers.values()
        finished = max((peer.count or 0 for peer in peers if peer.phase is Phase.FINISHED), default=None)
        is_behind = count is None or not self._has_started
        if (finished is not None and finished > (count or 0)) or (is_behind and completion.is_finished()):
            logging.info("%s exits, because the other workers have finished.", self.name)
            raise JobFinished(finished)
        if not self._has_started and not any(peer.last for peer in peers):
            for mismatch in self.rendezvous.mismatches.values():
                raise mismatch

    def _missing(self) -> list[str]:
        present = self.rendezvous.membership.waiting_workers
        return [f"{name} at {self.addresses[i]}" for i, name in enumerate(self.names) if i not in present]

    def _situation(self) -> str:
        membership = self.rendezvous.membership
        present = topology.listed([self.names[worker] for worker in membership.waiting_workers])
        if rejecting := [self.names[worker] for worker in self.rendezvous.rejected_by]:
            reason = (
                f"the handshake with {topology.listed(rejecting)} fails, which indicates a different cluster secret; "
                "give all workers the same TFDIST_EXT_CLUSTER_SECRET"
            )
        elif (
            membership.obstacle is Obstacle.TOO_FEW
            and len(membership.waiting_workers) >= self.limits.min_workers
        ):
            reason = "not all of them reach each other"
        elif membership.obstacle is not None:
            reason = membership.obstacle.value.replace(
                "`min_workers`", f"min_workers={self.limits.min_workers}"
            )
        elif self._connection_error is not None:
            reason = "they cannot connect to each other's additional ports, which a firewall may block"
        else:
            reason = "another worker is running but does not take part"
        missing = topology.listed(self._missing())
        return f"{present} cannot train, because {reason}." + (f" Missing: {missing}." if missing else "")

    def _timeout_error(self, seconds: float, cause: errors.CollectiveError | None) -> errors.TfdistError:
        message = f"{self.name} timed out after {seconds:g} s: {self._situation()}"
        if not self._has_started:
            return errors.StartupTimeoutError(
                f"{message} Start the missing workers with the same TF_CONFIG cluster and secret, or remove them from "
                "it. If the job has already finished, no action is needed.",
                missing=tuple(self._missing()),
                waited_seconds=seconds,
            )
        error = errors.WorkersLostError(
            f"{message} Checkpoints are intact. Restart this worker to join a group that still trains, or all workers "
            "to resume from the last checkpoint.",
            tasks=tuple(self._missing()),
        )
        error.__cause__ = cause
        return error
