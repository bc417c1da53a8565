"""Who is there, and who is lost? All links of one task, run by one engine thread."""

from __future__ import annotations

import dataclasses
import enum
import functools
import json
import threading
import time
from collections.abc import Sequence
from typing import Any

import zmq
from absl import logging

from tfdist_ext import deprecated, errors
from tfdist_ext.cluster.addresses import words_if_elsewhere
from tfdist_ext.transport import encrypted_links, framing, records, security
from tfdist_ext.transport.addresses import Address
from tfdist_ext.transport.arrivals import Arrivals
from tfdist_ext.transport.bulk import BulkLinks, has_come
from tfdist_ext.transport.encrypted_connection import Sender
from tfdist_ext.transport.engine import Engine
from tfdist_ext.transport.framing import Kind, ProtocolViolation
from tfdist_ext.transport.handler import Handler
from tfdist_ext.transport.handshake import Handshake, Identity, Outgoing, incomplete
from tfdist_ext.transport.links import (
    ZERO_COPY_BYTES,
    BulkLink,
    Link,
    LinkEvent,
    Tracker,
    listening_host,
    open_listener,
    receive,
)

_EMPTY = memoryview(b"")
_MESSAGES_PER_ROUND = 64
# How long a task that leaves waits for a peer that is alive and still takes its large messages.
_BULK_LINGER_SECONDS = 60.0


class _State(enum.Enum):
    ALIVE = enum.auto()
    LEFT = enum.auto()
    LOST = enum.auto()


class Mesh:
    """The links of one task to all the others.

    Args:
        addresses: Address of every task, by rank.
        identity: What this task believes itself and the group to be.
        handler: Receives messages and news of peers.
        secret: Cluster secret, the same on all tasks; turns on encryption and authentication.
        insecure: Allows links beyond this machine without a secret.
        peer_timeout_seconds: Silence after which a peer counts as lost; a closed connection counts at once.
        allocate: Provides the memory of decrypted payloads; called from several threads.

    Attributes:
        arrivals: What has come from the others.

    Raises:
        AuthenticationError: If the links leave this machine without a secret.
        ClusterSpecError: If an address is malformed or in use.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        identity: Identity,
        handler: Handler,
        *,
        secret: str | None = None,
        insecure: bool = False,
        peer_timeout_seconds: float = 5.0,
        allocate: records.Allocator = records.allocate_new,
    ):
        self._addresses = [Address.parse(address) for address in addresses]
        self._rank = identity.rank
        self._names = identity.task_names
        self._incarnation = identity.incarnation
        self._handler = handler
        self._get_last_words = deprecated.last_words_of(handler)
        self._bulk = BulkLinks()
        self._handshake = Handshake(dataclasses.replace(identity, bulk=self._bulk.announcement))
        self._peer_timeout_seconds = peer_timeout_seconds
        self._states = {rank: _State.ALIVE for rank in range(len(addresses)) if rank != self._rank}
        self.arrivals = Arrivals(self._states)
        self._formed = threading.Event()
        self._start_error: Exception | None = None
        self._closing_until: float | None = None
        self._bulk_linger_seconds = 0.0
        self._unacknowledged: set[int] = set()
        # Notices of an end that have overtaken the last large messages, which come another way.
        self._last_words_of: dict[int, dict[str, Any]] = {}
        self._greeted: set[int] = set()
        # Offers of a second connection wait here until the group is formed.
        self._offers: dict[int, dict[str, Any]] = {}
        security.require_secret_beyond_loopback(self._addresses, secret, insecure)
        self._engine = Engine(
            f"tfdist_ext {identity.group_name} {self._names[self._rank]}",
            tick=self._tick,
            on_crash=lambda error: handler.closed(error),
            on_stop=self._close_sockets,
        )
        self._open_sockets(security.Curve(secret) if secret else None)
        self._encrypted = encrypted_links.EncryptedLinks(
            encrypted_links.eligible_peers(self._addresses, self._rank) if secret else {},
            listening_host(self._listener),
            peer_timeout_seconds=peer_timeout_seconds,
            allocate=allocate,
            call=self._engine.call,
            send_control=self._send_fields,
            on_message=self._receive_decrypted,
            on_failure=self._lose_encrypted_link,
        )
        self._engine.start()

    def _open_sockets(self, curve: security.Curve | None) -> None:
        self._context = zmq.Context()
        try:
            if curve is not None:
                gatekeeper = security.Gatekeeper(self._context, curve)
                self._engine.watch(gatekeeper.socket, gatekeeper.answer_requests)
            own_address = self._addresses[self._rank]
            self._listener = open_listener(self._context, own_address, self._names[self._rank], curve)
            self._bulk_listener = self._bulk.listen(self._context)
            self._links = {
                rank: Link(self._context, self._addresses[rank], curve, self._peer_timeout_seconds)
                for rank in self._states
            }
        except BaseException:
            self._context.destroy(linger=0)
            raise
        self._engine.watch(self._listener, self._receive_messages)
        if self._bulk_listener is not None:
            self._engine.watch(self._bulk_listener, self._receive_bulk)
        for rank, link in self._links.items():
            self._engine.watch(link.monitor, functools.partial(self._watch_link, rank))

    # Any thread.

    def start(self, timeout_seconds: float, *, first_notice_seconds: float = 5.0) -> list[dict[str, Any]]:
        """Waits until every task is there.

        Returns:
            The `hello` fields of all tasks, by rank.

        Raises:
            StartupTimeoutError: If a task did not answer in time.
            ConfigurationMismatchError: If a task has other settings.
        """
        begin = time.monotonic()
        notice_seconds = first_notice_seconds
        while not self._formed.wait(
            max(0.0, min(notice_seconds, timeout_seconds) - (time.monotonic() - begin))
        ):
            waited = time.monotonic() - begin
            missing = [f"{self._names[rank]} at {self._addresses[rank]}" for rank in self._handshake.missing]
            if waited >= timeout_seconds:
                remark = words_if_elsewhere(str(self._addresses[self._rank]))
                raise self._handshake.mismatch or incomplete(missing, self._names[self._rank], waited, remark)
            if waited >= notice_seconds:
                logging.warning(
                    "%s has waited %.0f s for %s.", self._names[self._rank], waited, ", ".join(missing)
                )
                notice_seconds = waited + 10.0
        if self._start_error is not None:
            raise self._start_error
        return json.loads(json.dumps(self._handshake.hellos))

    def call(self, function) -> None:
        """Has `function` run in the engine thread; never blocks."""
        self._engine.call(function)

    def close(self, linger_seconds: float = 5.0) -> None:
        """Announces its end and waits until every peer has taken what was sent to it, for a bounded time."""
        self._engine.call(lambda: self._begin_close(linger_seconds))
        self._engine.join(max(linger_seconds, _BULK_LINGER_SECONDS) + 5.0)

    # Engine thread only.

    def send(self, rank: int, body: bytes, payload=_EMPTY, *, track: bool = False) -> Tracker | None:
        """Queues a message for a peer, or drops it if the peer is gone; see `Link.send`."""
        if self._states[rank] is not _State.ALIVE:
            return None
        return self._send(rank, Kind.DATA, body, payload, track)

    def _send(self, rank: int, kind: Kind, body: bytes = b"", payload=_EMPTY, track: bool = False):
        link: Link | BulkLink | Sender = self._links[rank]
        if kind is Kind.DATA and payload.nbytes >= ZERO_COPY_BYTES:
            bulk_link = self._bulk.links.get(rank) or self._encrypted.link_to(rank)
            if bulk_link is not None:
                kind, link = Kind.BULK_DATA, bulk_link
        head = framing.pack_head(kind, self._rank, self._incarnation, link.num_sent, body)
        return link.send(head, payload, track=track)

    def _send_fields(self, messages: Outgoing) -> None:
        for rank, kind, fields in messages:
            if kind is Kind.HELLO:
                self._links[rank].restart_sequence()
                self._bulk.restart_sequence(rank)
            self._send(rank, kind, payload=memoryview(framing.pack_json(fields)))

    def _receive_messages(self, limit: int = _MESSAGES_PER_ROUND) -> None:
        self._receive_from(self._listener, limit)

    def _receive_bulk(self, limit: int = _MESSAGES_PER_ROUND) -> None:
        if self._bulk_listener is not None:
            self._receive_from(self._bulk_listener, limit)

    def _receive_from(self, listener: zmq.Socket, limit: int) -> None:
        for frames in receive(listener, limit):
            try:
                if len(frames) != 2:
                    raise ProtocolViolation(f"a message of {len(frames)} frames")
                self._handle(*frames, is_bulk=listener is self._bulk_listener)
            except ProtocolViolation as violation:
                logging.log_every_n_seconds(
                    logging.WARNING, "%s ignored %s.", 10, self._names[self._rank], violation
                )

    def _receive_decrypted(self, rank: int, head: memoryview, payload: memoryview) -> None:
        try:
            self._handle(head, payload, is_bulk=True)
        except ProtocolViolation as violation:
            self._lose_encrypted_link(rank, violation)

    def _lose_encrypted_link(self, rank: int, error: Exception) -> None:
        # The peer may have left normally, with its notice still in the listener.
        self._receive_messages(limit=1 << 30)
        self._encrypted.close(rank)
        if self._states[rank] is not _State.ALIVE:
            return
        reason = f"its connection closed or stopped answering: {error}"
        if isinstance(error, ProtocolViolation):
            reason = f"its connection delivered {error}"
        # Heartbeats may still pass, in which case the peer has no other way to find out.
        self._send_fields([(rank, Kind.LOST, {"rank": rank, "reason": reason})])
        self._links[rank].close(linger_seconds=0.5)
        self._lose(rank, reason)

    def _handle(self, head: memoryview, payload: memoryview, *, is_bulk: bool) -> None:
        header, body = framing.unpack_head(head, len(self._names))
        source, kind = header.source, header.kind
        if source == self._rank:
            raise ProtocolViolation("a message that claims to come from this task")
        if is_bulk is not (kind is Kind.BULK_DATA):
            # The way for large messages is not encrypted: nothing that decides who is who comes over it.
            raise ProtocolViolation(f"a message of kind {kind.name} on the wrong socket")
        if self._states[source] is _State.LOST:
            return
        if kind is Kind.HELLO and not self._formed.is_set():
            fields = framing.unpack_json(payload)
            self._send_fields(self._handshake.receive_hello(source, header.incarnation, fields))
            if self._handshake.incarnation(source) == header.incarnation:
                self._begin_to_hear(source)
            return
        if header.incarnation != self._handshake.incarnation(source):
            raise ProtocolViolation(f"a message of another process that claims to be {self._names[source]}")
        if kind is Kind.HELLO or not self.arrivals.is_next(source, header.sequence, is_bulk=is_bulk):
            if not self._formed.is_set():
                raise ProtocolViolation(f"a message of an earlier link of {self._names[source]}")
            self._lose(source, "messages were lost on the way from it")
            return
        if kind in (Kind.DATA, Kind.BULK_DATA):
            self.arrivals.came(source, payload.nbytes, header.sent_at, time.time())
            self._handler.receive(source, body, payload)
            self._note_leaving_if_all_is_here(source)
        else:
            self._handle_control(source, kind, payload)

    def _begin_to_hear(self, rank: int) -> None:
        """Counts anew what comes from a peer whose HELLO was taken."""
        self.arrivals.begin_anew(rank)
        self._offers.pop(rank, None)
        self._bulk.open(rank, self._handshake.bulk(rank))

    def _handle_control(self, source: int, kind: Kind, payload: memoryview) -> None:
        if kind is Kind.ACKNOWLEDGE_HELLO:
            self._handshake.receive_acknowledgement(source, framing.unpack_json(payload))
        elif kind is Kind.LEAVING:
            self._last_words_of[source] = framing.unpack_json(payload)
            self._note_leaving_if_all_is_here(source)
        elif kind is Kind.ACKNOWLEDGE_LEAVING:
            self._unacknowledged.discard(source)
        elif kind is Kind.OFFER_CONNECTION:
            self._offers[source] = framing.unpack_json(payload)
        elif kind is Kind.ACCEPT_CONNECTION:
            self._encrypted.receive_acceptance(source)
        elif kind is Kind.LOST:
            fields = framing.unpack_json(payload)
            rank, reason = fields.get("rank"), str(fields.get("reason"))[:500]
            if rank == self._rank:
                self._lose(source, f"it gave this task up: {reason}")
            elif rank in self._states:
                self._lose(rank, f"{self._names[source]} reports: {reason}")

    def _note_leaving_if_all_is_here(self, source: int) -> None:
        last_words = self._last_words_of.get(source)
        if last_words is None or not has_come(self.arrivals.num_bulk(source), last_words.get("bulk")):
            return
        del self._last_words_of[source]
        self._send(source, Kind.ACKNOWLEDGE_LEAVING)
        if self._states[source] is _State.ALIVE:
            self._states[source] = _State.LEFT
            self._handler.peer_left(source, last_words)

    def _watch_link(self, rank: int) -> None:
        for event in self._links[rank].events():
            if event is LinkEvent.UP:
                self._greeted.add(rank)
                self._send_fields(self._handshake.link_up(rank))
            elif self._formed.is_set() or self._states[rank] is not _State.ALIVE:
                # What the peer sent before its end may still wait in a listener; the notice of it, above all.
                self._receive_messages(limit=1 << 30)
                self._receive_bulk(limit=1 << 30)
                if self._states[rank] is _State.ALIVE:
                    self._lose(rank, "its connection closed or stopped answering")
                self._close_link(rank)
                return
            elif self._handshake.link_down(rank):
                self._begin_to_hear(rank)

    def _lose(self, rank: int, reason: str) -> None:
        if self._states[rank] is not _State.ALIVE:
            return
        self._states[rank] = _State.LOST
        self._close_link(rank)
        if self._closing_until is not None:
            return  # A peer does not announce its own departure to a task that has already left.
        # Every task should see it on its own link. The notice covers a failure between two tasks only, of
        # which the others would otherwise learn from a collective that times out.
        notice = memoryview(framing.pack_json({"rank": rank, "reason": reason}))
        for other, state in self._states.items():
            if state is _State.ALIVE:
                self._send(other, Kind.LOST, payload=notice)
        self._handler.peer_lost(rank, reason)

    def _close_link(self, rank: int) -> None:
        self._unacknowledged.discard(rank)
        self._engine.unwatch(self._links[rank].monitor)
        self._links[rank].close()
        self._bulk.close(rank)
        self._encrypted.close(rank)

    def _tick(self) -> float:
        if self._closing_until is not None:
            remaining = self._closing_until - time.monotonic()
            if self._unacknowledged & (self._bulk.links.keys() | self._encrypted.links.keys()):
                remaining += self._bulk_linger_seconds
            if not self._unacknowledged or remaining <= 0:
                self._engine.stop()
                return 0.0
            return min(remaining, 0.1)
        if not self._formed.is_set():
            mismatch = self._handshake.mismatch
            if mismatch is not None:
                self._fail_start(mismatch)
            elif not self._handshake.missing:
                self._formed.set()
            return 0.1
        while self._offers:
            self._encrypted.receive_offer(*self._offers.popitem())
        return self._handler.tick()

    def _fail_start(self, mismatch: errors.ConfigurationMismatchError) -> None:
        # The other task should learn of the disagreement too, so it must have had our HELLO first.
        if self._names.index(mismatch.tasks[1]) in self._greeted:
            self._start_error = mismatch
            self._formed.set()

    def _begin_close(self, linger_seconds: float) -> None:
        if self._closing_until is not None:
            return
        self._closing_until = time.monotonic() + linger_seconds
        self._bulk_linger_seconds = max(0.0, _BULK_LINGER_SECONDS - linger_seconds)
        # Before `closed`, which fails what is pending here: peers must learn how far this task really came.
        last_words = self._get_last_words()
        self._handler.closed(None)
        if not self._formed.is_set() or self._start_error is not None:
            return
        for rank, state in self._states.items():
            if state is _State.ALIVE:
                num_bulk = self._bulk.num_sent(rank) + self._encrypted.num_sent(rank)
                message = framing.pack_json({**last_words, "bulk": num_bulk})
                self._send(rank, Kind.LEAVING, payload=memoryview(message))
                self._unacknowledged.add(rank)

    def _close_sockets(self) -> None:
        for link in self._links.values():
            # Acknowledged notices of an end mean that everything arrived. What lingers is the HELLO of a failed start,
            # and our acknowledgement of that a task leaves that crossed our own.
            link.close(linger_seconds=0.5)
        self._bulk.close_all(linger_seconds=0.5)
        self._context.destroy()
        self._encrypted.close_all()
