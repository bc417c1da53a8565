"""Runs the membership protocol over the addresses in TF_CONFIG.

Workers report each change of their status, and repeat it while they wait, to the recipients that `routing.py` selects.
An undisturbed step sends nothing.
"""

from __future__ import annotations

import collections
import concurrent.futures
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from absl import logging

from tfdist_ext._src.base import errors
from tfdist_ext._src.collectives.elastic import routing, wire
from tfdist_ext._src.collectives.elastic.generation import Limits, Obstacle, Phase, Process, Status, Workers
from tfdist_ext._src.collectives.elastic.membership import Membership
from tfdist_ext._src.collectives.transport import framing, security, topology
from tfdist_ext._src.collectives.transport.addresses import Address
from tfdist_ext._src.collectives.transport.engine import Engine
from tfdist_ext._src.collectives.transport.link_table import LinkTable
from tfdist_ext._src.collectives.transport.links import LinkEvent, receive

_HEAD = b"tfdist_ext elastic 2"
_REPEAT_SECONDS = 0.25
# The rate of repeated statuses at a hub falls by up to this factor as the job grows, since a busy hub queues them.
_MOST_BACKOFF = 4.0
_PROBE_SECONDS = 1.0
# The interval between two digests, which limits a hub to 1,000 messages a second.
_DIGEST_SECONDS_PER_CLIENT = 0.001

Fields = Mapping[str, Any]


class Rendezvous:
    """The membership state of one process, and the thread that exchanges it with the other workers.

    Args:
        addresses: `host:port` of every worker.
        names: Their task names.
        worker: The position of this one.
        limits: The job's limits.
        hello: JSON fields that describe this process.
        check_hello: Raises `ConfigurationMismatchError` for the fields of a process that cannot take part.
        secret: The cluster secret, or None.
        insecure: Whether to allow connections to other hosts without a secret.
        peer_timeout_seconds: Silence after which a connection counts as down.
        incarnation: Tells this process from the worker's earlier ones. By default it is random.

    Attributes:
        changed: Guards all other attributes, and is notified when they change.
        membership: The state machine. Call `publish` after changing it.
        mismatches: Why each incompatible worker is ignored.
        rejected_by: The workers that seem to have a different cluster secret.
        progress: The latest result of a running worker's `describe_progress`, or None.
        describe_progress: Returns what a worker that is behind needs to catch up, or None. Runs in the thread.
        records: Timing records that other workers sent to this one.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        names: Sequence[str],
        worker: int,
        limits: Limits,
        *,
        hello: Fields,
        check_hello: Callable[[Fields], None],
        secret: str | None,
        insecure: bool,
        peer_timeout_seconds: float,
        incarnation: int | None = None,
    ):
        self.changed = threading.Condition()
        incarnation = secrets.randbits(62) if incarnation is None else incarnation
        self.membership = Membership(Process(worker, incarnation), limits)
        self.mismatches: dict[int, errors.ConfigurationMismatchError] = {}
        self.rejected_by: list[int] = []
        self.progress: Fields | None = None
        self.describe_progress: Callable[[], Fields | None] = lambda: None
        self.records: collections.deque[dict[str, Any]] = collections.deque(maxlen=100_000)
        self._addresses = [Address.parse(address) for address in addresses]
        self._name, self._hello, self._check_hello = names[worker], hello, check_hello
        self._routing = routing.for_job(worker, len(addresses), peer_timeout_seconds)
        self._checked: set[Process] = set()
        self._incompatible: dict[int, tuple[Process, Fields]] = {}
        self._sent: Status | None = None
        self._reported_to: set[int] = set()
        self._sent_at = self._digest_due_at = self._probed_at = 0.0
        self._digested: list[Status] = []
        self._owed_digest: set[int] = set()
        self._answered_at: dict[int, float] = {}
        self._stopped: set[int] = set()
        secret = security.secret_for(self._addresses, secret, insecure)
        self._engine = Engine(
            f"tfdist_ext membership {self._name}",
            tick=self._tick,
            on_crash=lambda _: None,
            on_stop=self._close,
        )
        self._links = LinkTable(
            self._engine,
            self._addresses,
            worker,
            self._name,
            secret=secret,
            peer_timeout_seconds=peer_timeout_seconds,
            on_event=self._watch,
        )
        self._engine.watch(self._links.listener, self._receive)
        self._engine.start()

    # Any thread.

    def publish(self) -> None:
        """Has the thread act on a change of `membership`."""
        self._engine.call(lambda: None)

    def send_records(self, worker: int, records: Sequence[Fields]) -> None:
        """Adds timing records to the `records` of another worker."""

        def send() -> None:
            self._routing.keep_link(worker)
            self._links.open(worker)
            self._send([worker], records=records)

        self._engine.call(send)

    def doubt(self, worker: int) -> None:
        """See `Routing.doubt`."""
        self._engine.call(lambda: self._routing.doubt(worker, time.monotonic()))

    def probe(self) -> None:
        """Finds the silent workers that have no process, if they prevent a generation. May block for a second."""
        membership = self.membership
        with self.changed:
            is_due = time.monotonic() - self._probed_at >= _PROBE_SECONDS
            if not is_due or membership.obstacle is not Obstacle.SILENT:
                return
            own, reaches = membership.status.process.worker, membership.status.reaches
            silent = [one for one in range(len(self._addresses)) if one != own and one not in reaches]
            # Only the first few would get a turn to propose.
            if not silent or own not in membership.waiting_workers[: topology.LARGE_GROUP]:
                return
        with concurrent.futures.ThreadPoolExecutor(min(len(silent), 32)) as pool:
            refusals = list(pool.map(has_no_process, [self._addresses[worker] for worker in silent]))
        with self.changed:
            self._stopped = {worker for worker, refuses in zip(silent, refusals, strict=True) if refuses}
            self._probed_at = time.monotonic()
        self.publish()

    def close(self) -> None:
        """Sends the current status, and closes the connections."""
        self._engine.call(self._engine.stop)
        self._engine.join(5.0)

    # The engine's thread.

    def _tick(self) -> float:
        now, route = time.monotonic(), self._routing
        route.advance(now, self._links.up, self.mismatches.keys())
        with self.changed:
            self.rejected_by = [worker for worker in self._links if self._links[worker].is_rejected]
            self.membership.connect(route.reaches)
            stopped = self._stopped - route.reaches if now - self._probed_at < 2 * _PROBE_SECONDS else ()
            self.membership.advance(now, stopped, time.time_ns(), may_propose=not route.is_settling)
            status = self.membership.status
            self.changed.notify_all()
        delay = min(self._report(status, now), self._send_digest(now))
        for worker in set(self._links) - route.links:
            self._links.close(worker, linger_seconds=0.5)
        for worker in route.links:
            self._links.open(worker)
        return delay

    def _report(self, status: Status, now: float) -> float:
        """Sends the status where it is due, and returns the seconds until the next tick."""
        route, up = self._routing, self._links.up
        self._send(self._reported_to & up - route.recipients, is_client=False)
        is_waiting, pace = status.phase is Phase.WAITING, self.membership.pace
        interval = pace * min(pace, _MOST_BACKOFF) * _REPEAT_SECONDS
        source = self._source_of_progress(status)
        if source is not None:
            route.keep_link(source)
            interval = _REPEAT_SECONDS
        due = route.recipients - self._reported_to
        if status != self._sent or ((is_waiting or route.needs_digest) and now - self._sent_at >= interval):
            self._sent, self._sent_at, due = status, now, route.recipients
            self._send(up.intersection([source]) - due)
        self._send(due, is_client=True, needs_digest=route.needs_digest)
        self._reported_to = set(route.recipients)
        if route.is_searching:
            return min(interval, pace * _REPEAT_SECONDS) / 2
        return interval / 2 if is_waiting else 60.0

    def _source_of_progress(self, status: Status) -> int | None:
        """Returns a running worker that a worker without a generation can ask for the job's progress."""
        if status.phase is not Phase.WAITING or status.last is not None:
            return None
        peers = map(self.membership.peers.get, status.reaches)
        return next((one.process.worker for one in peers if one and one.phase is Phase.RUNNING), None)

    def _send_digest(self, now: float) -> float:
        """Sends what this worker knows to its clients, and returns the seconds until it may again."""
        clients, peers = self._routing.clients, self.membership.peers
        if not clients:
            return 60.0
        if now < self._digest_due_at:
            return self._digest_due_at - now
        others = [one for worker, one in peers.items() if worker in clients or one.phase is Phase.FINISHED]
        statuses = [self.membership.status, *others]
        due = clients & self._owed_digest
        if statuses != self._digested:
            has_same_clients = self._digested and self._digested[0].reaches == statuses[0].reaches
            due |= clients - {one.process.worker for one in others if has_same_clients and one.is_follower}
            self._digested = statuses
        if due:
            self._owed_digest -= due
            self._digest_due_at = now + _DIGEST_SECONDS_PER_CLIENT * len(due)
            attached = Workers.of(clients | {statuses[0].process.worker})
            self._send(due, statuses, attached=attached, incompatible=list(self._incompatible.values()))
        return 60.0

    def _send(self, workers: Iterable[int], statuses: Sequence[Status] = (), **fields: Any) -> None:
        if workers := list(workers):
            statuses = statuses or [self.membership.status]
            payload = memoryview(
                framing.pack_compressed({**wire.pack(statuses), "hello": self._hello, **fields})
            )
            # The head of a digest identifies its hub, so that a receiver can skip outdated ones.
            head = _HEAD + (b" %d" % statuses[0].process.worker if "attached" in fields else b"")
            for worker in workers:
                self._links[worker].send(head, payload)

    def _watch(self, worker: int, event: LinkEvent) -> None:
        self._reported_to.discard(worker)
        self._owed_digest.add(worker)

    def _receive(self) -> None:
        # All clients may answer a digest, so a hub that read fewer messages before the next one would never catch up.
        limit = 64 + 4 * len(self._routing.clients)
        messages = [(bytes(head), rest) for head, *rest in receive(self._links.listener, limit)]
        latest = dict(messages)
        for head, frames in messages:
            try:
                if not head.startswith(_HEAD):
                    raise ValueError(
                        "its sender is not elastic or runs another version; use the same `elastic` and version on "
                        "all workers"
                    )
                if head == _HEAD or frames is latest[head]:
                    self._handle(framing.unpack_compressed(*frames))
            except (ValueError, TypeError, LookupError, RecursionError, framing.ProtocolViolation) as error:
                logging.log_every_n_seconds(
                    logging.WARNING, "%s ignored a message: %s.", 10, self._name, error
                )

    def _handle(self, message: Fields) -> None:
        sender, *relayed = wire.unpack(message, self.membership.peers)
        worker, now = sender.process.worker, time.monotonic()
        own = self.membership.status.process.worker
        if worker == own or worker not in range(len(self._addresses)):
            raise ValueError(
                f"its sender has index {worker}; give all workers the same cluster and distinct indices"
            )
        with self.changed:
            self._check(sender.process, message["hello"])
            if worker not in self.mismatches:
                for process, hello in message.get("incompatible", ()):
                    self._check(Process(*process), hello)
                for peer in (sender, *(one for one in relayed if one.process.worker != own)):
                    # The hub has compared the settings of a process that it relays.
                    self._check(peer.process, None)
                    if peer.process.worker not in self.mismatches:
                        self.membership.receive(peer)
                self.progress = message.get("progress") or self.progress
                self.records.extend(message.get("records", ()))
            needs_answer = sender.phase is Phase.WAITING and self.membership.status.phase is not Phase.WAITING
        if "attached" in message:
            self._routing.note_digest(worker, Workers(message["attached"]))
            return
        if "is_client" in message:
            self._routing.note_report(worker, message["is_client"])
        if message.get("needs_digest"):
            self._owed_digest.add(worker)
        if needs_answer and now - self._answered_at.get(worker, 0.0) >= _REPEAT_SECONDS / 2:
            self._answered_at[worker] = now
            if "is_client" not in message:
                self._routing.keep_link(worker)
            self._send(self._links.up & {worker}, progress=self.describe_progress())

    def _check(self, process: Process, hello: Fields | None) -> None:
        """Compares the settings of a process when it is first heard of."""
        if process in self._checked:
            return
        self._checked.add(process)
        self.mismatches.pop(process.worker, None)
        self._incompatible.pop(process.worker, None)
        if hello is not None:
            try:
                self._check_hello(hello)
            except errors.ConfigurationMismatchError as error:
                self.mismatches[process.worker], self._incompatible[process.worker] = error, (process, hello)
                self.membership.peers.pop(process.worker, None)
                self._digested = []

    def _close(self) -> None:
        self._send(self._routing.recipients & self._links.up)
        self._routing.clients &= self._links.up
        self._digested = []
        self._send_digest(self._digest_due_at)
        self._links.close_all(linger_seconds=0.5)


def has_no_process(address: Address) -> bool:
    """Returns whether nothing listens at an address, as opposed to being frozen or unreachable."""
    try:
        socket.create_connection((address.host, address.port), _PROBE_SECONDS).close()
    except ConnectionRefusedError:
        return True
    except OSError as error:
        # Kubernetes has no name for a pod that is not scheduled.
        return isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME
    return False
