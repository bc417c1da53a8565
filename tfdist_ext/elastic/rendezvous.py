"""Runs the membership protocol over the addresses in TF_CONFIG.

Waiting workers send their status to all others. Running workers only answer, so an undisturbed step sends nothing.
"""

from __future__ import annotations

import collections
import concurrent.futures
import dataclasses
import functools
import json
import secrets
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import zmq
from absl import logging

from tfdist_ext import errors
from tfdist_ext.elastic.generation import Limits, Obstacle, Phase, Process, Status
from tfdist_ext.elastic.membership import Membership
from tfdist_ext.transport import security
from tfdist_ext.transport.addresses import Address
from tfdist_ext.transport.engine import Engine
from tfdist_ext.transport.links import Link, LinkEvent, open_listener, receive

_HEAD = b"tfdist_ext elastic 1"
_REPEAT_SECONDS = 0.25
_PROBE_SECONDS = 1.0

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

    Attributes:
        changed: Guards all other attributes, and is notified when they change.
        membership: The state machine. Call `publish` after changing it.
        mismatches: Why each incompatible worker is ignored.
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
    ):
        self.changed = threading.Condition()
        self.membership = Membership(Process(worker, secrets.randbits(62)), limits)
        self.mismatches: dict[int, errors.ConfigurationMismatchError] = {}
        self.progress: Fields | None = None
        self.describe_progress: Callable[[], Fields | None] = lambda: None
        self.records: collections.deque[dict[str, Any]] = collections.deque(maxlen=100_000)
        self._addresses = [Address.parse(address) for address in addresses]
        self._name, self._hello, self._check_hello = names[worker], hello, check_hello
        self._checked: set[Process] = set()
        self._up: set[int] = set()
        self._sent: Status | None = None
        self._sent_at = 0.0
        self._answered_at: dict[int, float] = {}
        self._stopped: set[int] = set()
        self._probed_at = 0.0
        security.require_secret_beyond_loopback(self._addresses, secret, insecure)
        self._engine = Engine(
            f"tfdist_ext membership {self._name}",
            tick=self._tick,
            on_crash=lambda _: None,
            on_stop=self._close,
        )
        self._open(worker, security.Curve(secret) if secret else None, peer_timeout_seconds)
        self._engine.start()

    def _open(self, worker: int, curve: security.Curve | None, peer_timeout_seconds: float) -> None:
        self._context = zmq.Context()
        try:
            if curve is not None:
                gatekeeper = security.Gatekeeper(self._context, curve)
                self._engine.watch(gatekeeper.socket, gatekeeper.answer_requests)
            self._listener = open_listener(self._context, self._addresses[worker], self._name, curve)
            self._links = {
                other: Link(self._context, address, curve, peer_timeout_seconds)
                for other, address in enumerate(self._addresses)
                if other != worker
            }
        except BaseException:
            self._context.destroy(linger=0)
            raise
        self._engine.watch(self._listener, self._receive)
        for other, link in self._links.items():
            self._engine.watch(link.monitor, functools.partial(self._watch, other))

    # Any thread.

    def publish(self) -> None:
        """Has the thread act on a change of `membership`."""
        self._engine.call(lambda: None)

    def send_records(self, worker: int, records: Sequence[Fields]) -> None:
        """Adds timing records to the `records` of another worker."""
        self._engine.call(lambda: self._send(worker, records=records))

    def probe(self) -> None:
        """Finds the silent workers that have no process, if they prevent a generation. May block for a second."""
        with self.changed:
            is_due = time.monotonic() - self._probed_at >= _PROBE_SECONDS
            silent = list(self._links.keys() - self._up)
            if not (silent and is_due and self.membership.obstacle is Obstacle.SILENT):
                return
        with concurrent.futures.ThreadPoolExecutor(min(len(silent), 32)) as pool:
            refusals = list(pool.map(_has_no_process, [self._addresses[worker] for worker in silent]))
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
        now = time.monotonic()
        with self.changed:
            stopped = self._stopped - self._up if now - self._probed_at < 2 * _PROBE_SECONDS else ()
            self.membership.advance(now, stopped, time.time_ns())
            status = self.membership.status
            self.changed.notify_all()
        is_waiting = status.phase is Phase.WAITING
        if status != self._sent or (is_waiting and now - self._sent_at >= _REPEAT_SECONDS):
            self._sent, self._sent_at = status, now
            self._send(*self._up)
        return _REPEAT_SECONDS / 2 if is_waiting else 60.0

    def _send(self, *workers: int, **fields: Any) -> None:
        message = {"status": dataclasses.asdict(self.membership.status), "hello": self._hello, **fields}
        payload = memoryview(json.dumps(message).encode())
        # A message for a closed connection would be queued, and delivered when it is out of date.
        for worker in self._up.intersection(workers):
            self._links[worker].send(_HEAD, payload)

    def _watch(self, worker: int) -> None:
        for event in self._links[worker].events():
            with self.changed:
                (self._up.add if event is LinkEvent.UP else self._up.discard)(worker)
                self.membership.connect(self._up)
            self._sent = None

    def _receive(self) -> None:
        for frames in receive(self._listener, 64):
            try:
                head, payload = frames
                if bytes(head) != _HEAD:
                    raise ValueError("its sender is not elastic; pass the same `elastic` on all workers")
                message = json.loads(bytes(payload))
                self._handle(Status.from_json(message["status"]), message)
            except (ValueError, TypeError, KeyError, RecursionError) as error:
                logging.log_every_n_seconds(
                    logging.WARNING, "%s ignored a message: %s.", 10, self._name, error
                )

    def _handle(self, peer: Status, message: Fields) -> None:
        worker, now = peer.process.worker, time.monotonic()
        if worker not in self._links:
            raise ValueError(
                f"its sender has index {worker}; give all workers the same cluster and distinct indices"
            )
        with self.changed:
            if peer.process not in self._checked:
                self._checked.add(peer.process)
                self.mismatches.pop(worker, None)
                try:
                    self._check_hello(message["hello"])
                except errors.ConfigurationMismatchError as error:
                    self.mismatches[worker] = error
                    self.membership.peers.pop(worker, None)
            if worker not in self.mismatches:
                self.membership.receive(peer)
                self.progress = message.get("progress") or self.progress
                self.records.extend(message.get("records", ()))
            needs_answer = peer.phase is Phase.WAITING and self.membership.status.phase is not Phase.WAITING
        if needs_answer and now - self._answered_at.get(worker, 0.0) >= _REPEAT_SECONDS / 2:
            self._answered_at[worker] = now
            self._send(worker, progress=self.describe_progress())

    def _close(self) -> None:
        self._send(*self._up)
        for link in self._links.values():
            link.close(linger_seconds=0.5)
        self._context.destroy()


def _has_no_process(address: Address) -> bool:
    try:
        socket.create_connection((address.host, address.port), _PROBE_SECONDS).close()
    except ConnectionRefusedError:
        return True
    except OSError as error:
        # Kubernetes has no name for a pod that is not scheduled.
        return isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME
    return False
