"""One process's part in the membership protocol: a state machine without sockets, threads or a clock.

A process that needs a group makes an offer. Any waiting process may propose a generation for some offers, and each
voter accepts at most one proposal for an offer. Members connect once all voters have accepted.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection
from typing import Any

from tfdist_ext._src.collectives.elastic.generation import (
    Generation,
    Limits,
    Obstacle,
    Phase,
    Process,
    Status,
    Workers,
    plan,
)

# Proposers take turns, lowest worker first, so that their proposals rarely compete.
TURN_SECONDS = 1.0
# How long a new job waits for workers that it could start without.
START_GRACE_SECONDS = 15.0
_VOTE_SECONDS = 5.0
# Statuses of more workers travel in slower batches, so turns and votes are longer in proportion.
_WORKERS_AT_FULL_PACE = 64


class Membership:
    """The protocol state of one process. Its owner makes `status` known to all workers whenever it changes.

    Args:
        process: This process.
        limits: The job's limits.

    Attributes:
        status: What this process tells the others.
        peers: The latest status of each other worker.
        obstacle: Why the last `advance` could not propose a generation, if the waiting processes were the reason.
        pace: The factor by which this job's size stretches the protocol's intervals.
    """

    def __init__(self, process: Process, limits: Limits):
        # Offer numbers start at the incarnation, so that those of a restarted process differ.
        self.status = Status(process=process, offer=process.incarnation)
        self.peers: dict[int, Status] = {}
        self.obstacle: Obstacle | None = None
        self.pace = max(1.0, limits.num_workers / _WORKERS_AT_FULL_PACE)
        self._limits, self._vote_seconds = limits, self.pace * _VOTE_SECONDS
        self._waiting_since = self._patience_seconds = self._accepted_at = self._quiet_until = 0.0
        self._ready_since: float | None = None
        self._is_connecting = False

    # Events of this process.

    def offer(
        self, *, address: str, count: int | None, is_ready: bool, now: float, patience_seconds: float
    ) -> None:
        """Starts to wait for a generation.

        Args:
            address: Where this process would listen for collectives.
            count: Its committed transactions, or None without usable state.
            is_ready: See `Status`.
            now: Seconds.
            patience_seconds: How long to wait for members that are reachable but have not stopped.
        """
        self._waiting_since, self._patience_seconds = now, patience_seconds
        self._vote_seconds, self._is_connecting = self.pace * _VOTE_SECONDS, False
        self._update(phase=Phase.WAITING, address=address, count=count, is_ready=is_ready)
        self._renew()
        for peer in self._reachable():
            self._note_running(peer)

    def begin_connecting(self) -> None:
        """Suspends voting until the next offer, while this process connects to the decided generation.

        Otherwise two members could each accept the other's next generation while waiting in their own, forever.
        """
        self._is_connecting = True

    def withdraw(self) -> None:
        """Stops waiting."""
        self._update(phase=Phase.PREPARING)
        self._renew()

    def establish(self, generation: Generation) -> None:
        """Records that all members of the decided generation are connected."""
        self._update(phase=Phase.RUNNING, last=generation, attempts=(), accepted=None, evicts=None)

    def evict(self, process: Process) -> None:
        """Asks the next generation to do without a process."""
        self._update(evicts=process)

    def require_everyone(self) -> None:
        """Proposes only generations of all workers from now on."""
        self._limits = dataclasses.replace(self._limits, min_workers=self._limits.num_workers)

    def finish(self, count: int) -> None:
        """Records that the program has ended after this many transactions."""
        self._update(phase=Phase.FINISHED, count=count)

    # Events of the network.

    def connect(self, workers: Collection[int]) -> None:
        """Sets the workers that this process can reach."""
        if (reaches := Workers.of(workers)) != self.status.reaches:
            self._update(reaches=reaches)

    def receive(self, peer: Status) -> None:
        """Takes the status of another process, unless a later one has overtaken it."""
        known = self.peers.get(peer.process.worker)
        if known and known.process == peer.process and known.version > peer.version:
            return
        self.peers[peer.process.worker] = peer
        if self.status.phase is Phase.WAITING:
            self._note_running(peer)

    def advance(
        self, now: float, stopped: Collection[int] = (), new_job: int = 0, *, may_propose: bool = True
    ) -> None:
        """Abandons, accepts or makes a proposal. See `plan` for `stopped` and `new_job`."""
        if self.status.phase is not Phase.WAITING:
            return
        self.obstacle = None
        if (accepted := self.status.accepted) is not None:
            is_overdue = self.decided is None and now - self._accepted_at >= self._vote_seconds
            if not is_overdue and not self._has_failed(accepted):
                return
            # On overloaded hosts, every vote could otherwise time out just before it completes.
            self._vote_seconds *= 2 if is_overdue else 1
            self._renew()
            # The next proposal must not rest on the offers that the other voters are withdrawing now.
            self._quiet_until = now + self.pace * TURN_SECONDS
        if self._is_connecting:
            return
        own = self.status.process.worker, self.status.offer
        proposals = dict.fromkeys(peer.accepted for peer in self._reachable() if peer.accepted)
        proposal = next((one for one in proposals if own in one.offers and not self._has_failed(one)), None)
        if proposal is None and may_propose:
            proposal = self._propose(now, stopped, new_job)
        if proposal:
            self._accepted_at, horizon = now, max(self.status.horizon, proposal.key)
            self._update(accepted=proposal, attempts=(*self.status.attempts, proposal), horizon=horizon)

    # Queries.

    @property
    def decided(self) -> Generation | None:
        """The generation that all voters have accepted and that this process is a member of."""
        proposal = self.status.accepted
        if proposal is None or self.status.process not in proposal.seniority:
            return None
        voters = [self._status_of(worker) for worker, _ in proposal.offers]
        return proposal if all(voter and voter.remembers(proposal) for voter in voters) else None

    @property
    def candidates(self) -> list[Status]:
        """The waiting processes that could join the running generation, apart from evicted ones."""
        last = self.status.last
        if last is None:
            return []
        members = Workers.of(process.worker for process in last.processes)
        return [
            peer
            for peer in self._reachable()
            if peer.phase is Phase.WAITING
            and peer.is_ready
            and peer.process.worker not in members
            and peer.process not in last.evicted
            and members & peer.reaches == members
        ]

    @property
    def has_vacancy(self) -> bool:
        """Whether the running generation would take in a candidate."""
        last = self.status.last
        healthy = 0 if last is None else len(set(last.processes) - set(last.evicted))
        return healthy < self._limits.max_workers

    @property
    def waiting_workers(self) -> list[int]:
        """This worker and the reachable ones that wait too."""
        peers = (peer for peer in self._reachable() if peer.phase is Phase.WAITING)
        return sorted(one.process.worker for one in (self.status, *peers))

    def _update(self, **fields: Any) -> None:
        if (status := dataclasses.replace(self.status, **fields)) != self.status:
            self.status = dataclasses.replace(status, version=status.version + 1)

    def _renew(self) -> None:
        self._ready_since = None
        self._update(offer=self.status.offer + 1, accepted=None)

    def _reachable(self) -> list[Status]:
        return [self.peers[worker] for worker in self.status.reaches if worker in self.peers]

    def _status_of(self, worker: int) -> Status | None:
        return self.status if worker == self.status.process.worker else self.peers.get(worker)

    def _note_running(self, peer: Status) -> None:
        """Drops this process's state and vote if a later generation runs without it."""
        own, running = self.status, peer.last
        if peer.phase is not Phase.RUNNING or running is None or own.process in running.seniority:
            return
        if own.last is None or own.last.key < running.key:
            later = tuple(attempt for attempt in own.attempts if attempt.key > running.key)
            if own.accepted is None:
                # Others may already be proposing a generation that starts from the offered state.
                is_void = own.count is not None
            else:
                is_void = own.accepted not in later or own.process in own.accepted.sources
            if is_void:
                self._renew()
            self._update(last=None, count=None, attempts=later, horizon=max(own.horizon, running.key))

    def _has_failed(self, proposal: Generation) -> bool:
        members = {process.worker for process in proposal.processes}
        for worker, offer in proposal.offers:
            voter = self._status_of(worker)
            if voter is self.status:
                continue
            if voter is None or worker not in self.status.reaches:
                return True
            if voter.offer != offer or voter.accepted not in (None, proposal):
                # An earlier offer is a status that is still on its way.
                is_delayed = 0 < offer - voter.offer < 2**20
                if not is_delayed and (worker in members or not voter.remembers(proposal)):
                    return True
        return False

    def _propose(self, now: float, stopped: Collection[int], new_job: int) -> Generation | None:
        peers, waited = self._reachable(), now - self._waiting_since
        if now < self._quiet_until or any(peer.accepted for peer in peers):
            self._ready_since = None
            return None
        waiting = [peer for peer in peers if peer.phase is Phase.WAITING]
        is_running = any(peer.phase is Phase.RUNNING for peer in peers)
        proposal: Generation | Obstacle | None = None
        voters = self._mutually_reachable(waiting)
        if not is_running or (self.status.last is not None and waited >= self._patience_seconds):
            proposal = plan(voters, stopped, self._limits, new_job)
        if not isinstance(proposal, Generation):
            self.obstacle, self._ready_since = proposal, None
            return None
        is_new_job = not any(voter.last for voter in voters)
        if is_new_job and len(voters) < self._limits.num_workers and waited < START_GRACE_SECONDS:
            return None
        if self._ready_since is None:
            self._ready_since = now
        turn = sum(peer.process.worker < self.status.process.worker for peer in waiting)
        # A connection that is missing between two voters is probably about to come up.
        turn += len(voters) <= len(waiting)
        return proposal if now - self._ready_since >= turn * self.pace * TURN_SECONDS else None

    def _mutually_reachable(self, waiting: list[Status]) -> list[Status]:
        voters, included, reached_by_all = (
            [self.status],
            1 << self.status.process.worker,
            int(self.status.reaches),
        )
        for peer in sorted(waiting, key=lambda one: (one.last is None, one.process.worker)):
            bit = 1 << peer.process.worker
            if bit & reached_by_all and included & peer.reaches == included:
                voters.append(peer)
                included, reached_by_all = included | bit, reached_by_all & peer.reaches
        return voters
