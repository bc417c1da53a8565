"""Who is there, and who is lost? All links of one task, run by one engine thread."""

from __future__ import annotations

import dataclasses
import enum
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from absl import logging

from tfdist_ext._src.collectives.transport import framing, records, relay, security, silence, topology
from tfdist_ext._src.collectives.transport.addresses import Address
from tfdist_ext._src.collectives.transport.arrivals import Arrivals
from tfdist_ext._src.collectives.transport.bulk import has_come, host_label
from tfdist_ext._src.collectives.transport.engine import Engine
from tfdist_ext._src.collectives.transport.formation import Formation
from tfdist_ext._src.collectives.transport.framing import Kind, ProtocolViolation
from tfdist_ext._src.collectives.transport.handler import Handler
from tfdist_ext._src.collectives.transport.handshake import Identity
from tfdist_ext._src.collectives.transport.links import LinkEvent, Tracker
from tfdist_ext._src.collectives.transport.routes import EMPTY, Routes

# How long a task that leaves waits for a peer that is alive and still takes its large messages.
_BULK_LINGER_SECONDS = 60.0
_MESSAGES_PER_PROBE = 64
_MOST_HELD_MESSAGES = 1 << 16
_CLOSED = "its connection closed or stopped answering"


class _State(enum.Enum):
    ALIVE = enum.auto()
    LEFT = enum.auto()
    LOST = enum.auto()


class Mesh:
    """The links of one task to the others; see `topology.py` for those that exist from the start.

    Args:
        addresses: Address of every task, by rank.
        identity: What this task believes itself and the group to be.
        handler: Receives messages and news of peers.
        secret: Cluster secret, the same on all tasks; on loopback, it defaults to the user's key.
        insecure: Allows links without a secret.
        peer_timeout_seconds: The longest outage or freeze of a peer to wait for; a closed connection counts at once.
        allocate: Provides the memory of decrypted payloads; called from several threads.
        expects_messages: Returns whether the handler needs messages of `send_now` at once. Otherwise they may wait
            until the next tick.

    Attributes:
        arrivals: What has come from the others.

    Raises:
        AuthenticationError: If the links leave this machine without a secret.
        ClusterSpecError: If an address is malformed or in use, or the limit of open files is too low.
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
        expects_messages: Callable[[], bool] = lambda: True,
    ):
        self._addresses = [Address.parse(address) for address in addresses]
        self._rank = identity.rank
        self._names = identity.task_names
        self._handler, self._expects_messages = handler, expects_messages
        self._peer_timeout_seconds, self._connect_seconds = peer_timeout_seconds, math.inf
        self._states = {rank: _State.ALIVE for rank in range(len(addresses)) if rank != self._rank}
        self.arrivals = Arrivals(self._states)
        self._closing_until: float | None = None
        self._linger_seconds = 0.0
        self._own_last_words: dict[str, Any] | None = None
        self._unacknowledged: set[int] = set()
        # Notices of an end that have overtaken the last large messages, which come another way.
        self._last_words_of: dict[int, dict[str, Any]] = {}
        # Offers of a second connection wait here until the group is formed, as do messages ahead of the roster.
        self._offers: dict[int, dict[str, Any]] = {}
        self._held: list[tuple[Sequence[memoryview], bool]] = []
        self._is_large = topology.is_large(len(addresses))
        self._relay = relay.Relay() if self._is_large and self._rank == topology.HUB else None
        self._has_reported_loss = False
        # By rank, when and why a peer counts as lost unless the hub reports that it has left.
        self._suspected: dict[int, tuple[float, str]] = {}
        peers = [f"{name} at {address}" for name, address in zip(self._names, addresses, strict=True)]
        self._silences = silence.Silences(self._names[self._rank], peers, peer_timeout_seconds)
        self._connection_seconds = silence.connection_timeout_seconds(peer_timeout_seconds)
        secret = security.secret_for(self._addresses, secret, insecure)
        self._engine = Engine(
            f"tfdist_ext {identity.group_name} {self._names[self._rank]}",
            tick=self._tick,
            on_crash=lambda error: handler.closed(error),
            on_stop=self._close_sockets,
        )
        self._routes = Routes(
            self._engine,
            self._addresses,
            identity,
            self,
            secret=secret,
            peer_timeout_seconds=self._connection_seconds,
            allocate=allocate,
        )
        identity = dataclasses.replace(identity, bulk=self._routes.announcement)
        self._formation = Formation(identity, self._addresses, self._routes)
        self._handshake, self._formed = self._formation.handshake, self._formation.is_over
        self._engine.start()

    # Any thread.

    @property
    def interrupted_ranks(self) -> tuple[int, ...]:
        """The peers that are silent, or whose messages may still be delayed by a recent outage."""
        return self._silences.interrupted

    def start(self, timeout_seconds: float, *, first_notice_seconds: float = 5.0) -> list[dict[str, Any]]:
        """Waits until every task is there. The timeout also applies to each link that is opened later.

        Returns:
            The `hello` fields of all tasks, by rank.

        Raises:
            StartupTimeoutError: If a task did not answer in time.
            ConfigurationMismatchError: If a task has other settings.
        """
        self._connect_seconds = timeout_seconds
        return self._formation.wait(timeout_seconds, first_notice_seconds)

    def host_labels(self) -> list[str]:
        """Returns a text for each rank that is equal for tasks on one host. All tasks get the same, after `start`."""
        own = self._routes.announcement
        return [
            host_label(own if rank == self._rank else self._bulk_of(rank)) for rank in range(len(self._names))
        ]

    def call(self, function) -> None:
        """Has `function` run in the engine thread; never blocks."""
        self._engine.call(function)

    def call_now(self, function: Callable[[], None], is_done: Callable[[], bool] | None = None) -> None:
        """Like `call`, but runs a short function in this thread if the engine is idle; see `Engine.call_now`."""
        self._engine.call_now(function, is_done)

    def receive_until(self, is_done: Callable[[], bool], timeout_seconds: float) -> None:
        """Receives from peers on this host in this thread, until `is_done()` at the latest."""
        self._engine.receive_until(is_done, timeout_seconds)

    def close(self, linger_seconds: float = 5.0) -> None:
        """Announces its end and waits until every peer has taken what was sent to it, for a bounded time."""
        self._engine.call(lambda: self._begin_close(linger_seconds))
        seconds = max(linger_seconds, _BULK_LINGER_SECONDS) + self._connection_seconds + 5.0
        self._engine.join(min(seconds, threading.TIMEOUT_MAX))

    # Under the engine's lock only.

    def send(self, rank: int, body: bytes, payload=EMPTY, *, track: bool = False) -> Tracker | None:
        """Queues a message for a peer, or drops it if the peer is gone; see `Link.send`."""
        if self._states[rank] is not _State.ALIVE:
            return None
        return self._routes.send(rank, Kind.DATA, body, payload, track)

    def send_now(self, rank: int, body: bytes, payload: Any) -> bool:
        """Copies a short message to a peer on this host, ahead of queued ones. Returns False if it needs `send`."""
        return self._states[rank] is _State.ALIVE and self._routes.send_packet(rank, body, payload)

    def wake(self, rank: int) -> None:
        """Makes a peer read the messages of `send_now`, even if it expects none."""
        self._routes.send(rank, Kind.PROBE)

    def announce(self, body: bytes, payload: memoryview = EMPTY) -> None:
        """Sends a short message to all peers. In a large group it may overtake other messages, or be overtaken.

        After the hub of a large group has left, it reaches only the peers that this task has exchanged messages with.
        """
        if self._relay is not None:
            self._relay.add(relay.Announcement(self._rank, body, bytes(payload)))
        elif self._has_hub:
            self._routes.send(topology.HUB, Kind.ANNOUNCE, body, payload)
        else:
            self._send_to_all(Kind.DATA, body, payload)

    @property
    def _has_hub(self) -> bool:
        return self._is_large and self._states.get(topology.HUB) is _State.ALIVE

    def _send_to_all(self, kind: Kind, body: bytes, payload: memoryview) -> None:
        """Sends to the living peers with an open link."""
        for rank in self._routes.links:
            if self._states[rank] is _State.ALIVE:
                self._routes.send(rank, kind, body, payload)

    def _bulk_of(self, rank: int) -> Any:
        return self._handshake.bulk(rank)

    def _incarnation_of(self, rank: int) -> int | None:
        return self._handshake.incarnation(rank)

    def _on_packet(self, source: int, sequence: int, body: bytes, payload: memoryview) -> None:
        if self._states[source] is _State.LOST:
            return
        self._handler.receive(source, body, payload)
        if not sequence:
            # Both tasks read one clock, and a packet arrives as it is sent, however late it is read.
            self.arrivals.came(source, 0, 0.0, 0.0)
        if self._is_large and not sequence % _MESSAGES_PER_PROBE:
            self._routes.send(source, Kind.PROBE)

    def _on_packet_failure(self, rank: int, error: Exception) -> None:
        self._lose(rank, f"its connection delivered {error}", tells_peer=True)

    def _on_new_link(self, rank: int) -> None:
        if self._own_last_words is not None:
            self._say_goodbye(rank, self._own_last_words)

    def _on_frames(self, frames: Sequence[memoryview], is_bulk: bool) -> None:
        try:
            if len(frames) != 2:
                raise ProtocolViolation(f"a message of {len(frames)} frames")
            self._handle(*frames, is_bulk=is_bulk)
        except ProtocolViolation as violation:
            logging.log_every_n_seconds(
                logging.WARNING, "%s ignored %s.", 10, self._names[self._rank], violation
            )

    def _on_decrypted(self, rank: int, head: memoryview, payload: memoryview) -> None:
        try:
            self._handle(head, payload, is_bulk=True)
        except ProtocolViolation as violation:
            self._on_encrypted_failure(rank, violation)

    def _on_encrypted_failure(self, rank: int, error: Exception) -> None:
        # The peer may have left normally, with its notice still in the listener.
        self._routes.drain()
        self._routes.encrypted.close(rank)
        if self._states[rank] is not _State.ALIVE:
            return
        reason = f"{_CLOSED}: {error}"
        if isinstance(error, ProtocolViolation):
            reason = f"its connection delivered {error}"
        self._lose(rank, reason, tells_peer=True)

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
        if source not in self._formation.first_peers and not self._formed.is_set():
            if kind is Kind.HELLO or len(self._held) >= _MOST_HELD_MESSAGES:
                raise ProtocolViolation(f"a message of kind {kind.name} before the start")
            self._held.append(((head, payload), is_bulk))
            return
        if kind is Kind.HELLO and not self._formed.is_set():
            fields = framing.unpack_json(payload)
            self._routes.send_fields(self._handshake.receive_hello(source, header.incarnation, fields))
            if self._handshake.incarnation(source) == header.incarnation:
                self._begin_to_hear(source)
            return
        if header.incarnation != self._handshake.incarnation(source):
            raise ProtocolViolation(f"a message of another process that claims to be {self._names[source]}")
        if kind is Kind.HELLO or not self.arrivals.is_next(source, header.sequence, is_bulk=is_bulk):
            if not self._formed.is_set():
                raise ProtocolViolation(f"a message from an earlier connection of {self._names[source]}")
            self._lose(source, "messages were lost on the way from it")
            return
        if kind in (Kind.DATA, Kind.BULK_DATA):
            self.arrivals.came(source, payload.nbytes, header.sent_at, time.time())
            self._handler.receive(source, body, payload)
            self._note_leaving_if_all_is_here(source)
            if self._is_large and not header.sequence % _MESSAGES_PER_PROBE:
                # Data may flow one way only, but liveness and the comparison of clocks need both.
                self._routes.send(source, Kind.PROBE)
        elif kind is Kind.PROBE:
            self.arrivals.came(source, 0, header.sent_at, time.time())
        elif kind is Kind.ANNOUNCE and self._relay is not None:
            self._handler.receive(source, body, payload)
            self._relay.add(relay.Announcement(source, body, bytes(payload)))
        elif kind in (Kind.ROSTER, Kind.NEWS) and source == topology.HUB:
            (self._take_roster if kind is Kind.ROSTER else self._take_news)(payload)
        else:
            self._handle_control(source, kind, payload)

    def _begin_to_hear(self, rank: int) -> None:
        """Counts anew what comes from a peer whose HELLO was taken."""
        self.arrivals.begin_anew(rank)
        self._offers.pop(rank, None)

    def _take_roster(self, payload: memoryview) -> None:
        if not self._formed.is_set():
            self._handshake.receive_roster(framing.unpack_compressed(payload))

    def _take_news(self, payload: memoryview) -> None:
        for item in relay.unpack(payload, len(self._names)):
            if self._states.get(item.source, _State.LOST) is _State.LOST:
                continue
            if isinstance(item, relay.Announcement):
                self._handler.receive(item.source, item.body, memoryview(item.payload))
            # A peer that has sent anything here says so itself, behind its last message.
            elif self._states[item.source] is _State.ALIVE and self._rank not in item.last_words.get(
                "told", ()
            ):
                self._close_link(item.source)
                self._note_left(item.source, item.last_words)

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
            self._routes.encrypted.receive_acceptance(source)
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
        self._routes.send(source, Kind.ACKNOWLEDGE_LEAVING)
        if self._states[source] is _State.ALIVE:
            self._note_left(source, last_words)

    def _note_left(self, rank: int, last_words: Mapping[str, Any]) -> None:
        self._states[rank] = _State.LEFT
        if self._relay is not None:
            self._relay.add(relay.Departure(rank, last_words))
        self._handler.peer_left(rank, last_words)

    def _on_link_event(self, rank: int, event: LinkEvent) -> None:
        if event is LinkEvent.RETRYING:
            if self._closing_until is not None:
                self._close_link(rank)
        elif event is LinkEvent.UP:
            self._formation.greet(rank)
        elif self._formed.is_set() or self._states[rank] is not _State.ALIVE:
            # What the peer sent before its end may still wait in a listener; the notice of it, above all.
            self._routes.drain()
            self._suspect(rank, _CLOSED)
        elif self._handshake.link_down(rank):
            self._begin_to_hear(rank)

    def _suspect(self, rank: int, reason: str) -> None:
        """Closes a broken link. The hub, if there is one, knows whether the peer has left normally."""
        self._close_link(rank)
        if rank in self._formation.first_peers or not self._has_hub:
            self._lose(rank, reason)
        elif self._states[rank] is _State.ALIVE and self._closing_until is None:
            self._suspected[rank] = time.monotonic() + self._peer_timeout_seconds, reason
            self._routes.send_fields([(topology.HUB, Kind.LOST, {"rank": rank, "reason": reason})])

    def _lose(self, rank: int, reason: str, *, tells_peer: bool = False) -> None:
        if self._states[rank] is not _State.ALIVE:
            return
        self._states[rank] = _State.LOST
        # A peer does not announce its own departure to a task that has already left.
        is_news = self._closing_until is None
        notice = memoryview(framing.pack_json({"rank": rank, "reason": reason}))
        # The notice covers the tasks without a link to the peer, and a failure between two tasks only. One loss ends
        # the group, so a large one is spared the rest.
        if is_news and not (self._is_large and self._has_reported_loss):
            self._has_reported_loss, tells_peer = True, tells_peer or self._relay is not None
            if self._has_hub:
                self._routes.send(topology.HUB, Kind.LOST, payload=notice)
            else:
                self._send_to_all(Kind.LOST, b"", notice)
        # Heartbeats may still pass, in which case the peer has no other way to find out.
        tells_peer = tells_peer and rank in self._routes.links.up
        if tells_peer:
            self._routes.send(rank, Kind.LOST, payload=notice)
        self._close_link(rank, linger_seconds=0.5 * tells_peer)
        if is_news:
            self._handler.peer_lost(rank, reason)

    def _close_link(self, rank: int, linger_seconds: float = 0.0) -> None:
        self._unacknowledged.discard(rank)
        self._routes.close(rank, linger_seconds)

    def _tick(self) -> float:
        now = time.monotonic()
        next_check_seconds = self._check_silences(now)
        if self._closing_until is not None:
            self._send_news(now)
            # The last messages of this task would be lost with its connections.
            if self._unacknowledged & self._silences.unreachable and not self._has_reported_loss:
                self._closing_until = now + self._linger_seconds
            remaining = self._closing_until - now
            if self._unacknowledged & (self._routes.bulk.links.keys() | self._routes.encrypted.links.keys()):
                remaining += max(0.0, _BULK_LINGER_SECONDS - self._linger_seconds)
            if not self._unacknowledged or remaining <= 0:
                self._engine.stop()
                return 0.0
            return min(remaining, 0.1)
        if not self._formed.is_set():
            if not self._formation.advance(now):
                return 0.1
            if self._formation.error is None and (inbox := self._routes.start_packets(self._states)):
                self._engine.share(inbox, self._expects_messages)
                inbox.drain()
            held, self._held = self._held, []
            for frames, is_bulk in held:
                self._on_frames(frames, is_bulk)
        while self._offers:
            self._routes.encrypted.receive_offer(*self._offers.popitem())
        if not self._expects_messages():  # Otherwise a thread polls for them.
            self._routes.drain_packets()
        self._check_deadlines(now)
        return min(self._handler.tick(), self._send_news(now), next_check_seconds)

    def _check_silences(self, now: float) -> float:
        """Loses the peers that have been silent for too long, and returns the seconds until the next check."""
        if not (silence.is_monitored(self._peer_timeout_seconds) and self._formed.is_set()):
            return math.inf
        if self._silences.is_due(now):
            links = self._routes.links
            alive = [rank for rank in links.up if self._states[rank] is _State.ALIVE]
            readings = {rank: found for rank in alive if (found := silence.read(links[rank].descriptor))}
            for rank, reason in self._silences.check(readings, now).items():
                self._lose(rank, reason)
        return silence.CHECK_SECONDS

    def _check_deadlines(self, now: float) -> None:
        since = self._routes.connecting_since
        for rank in [rank for rank in since if now - since[rank] >= self._connect_seconds]:
            waited = f"within {self._connect_seconds:g} s; check that no firewall blocks the port"
            self._suspect(
                rank, f"{self._names[self._rank]} could not connect to {self._addresses[rank]} {waited}"
            )
        for rank in [rank for rank, (deadline, _) in self._suspected.items() if now >= deadline]:
            self._lose(rank, self._suspected.pop(rank)[1])

    def _send_news(self, now: float, *, may_wait: bool = True) -> float:
        """Sends the hub's news if it is due, and returns the seconds until the next batch."""
        if self._relay is None:
            return math.inf
        if not (may_wait and self._relay.seconds_until_due(now)) and (batch := self._relay.take(now)):
            self._send_to_all(Kind.NEWS, b"", memoryview(batch))
        return self._relay.seconds_until_due(now)

    def _begin_close(self, linger_seconds: float) -> None:
        if self._closing_until is not None:
            return
        self._closing_until = time.monotonic() + linger_seconds
        self._linger_seconds = linger_seconds
        # Before `closed`, which fails what is pending here: peers must learn how far this task really came.
        last_words = self._handler.last_words()
        self._handler.closed(None)
        if not self._formed.is_set() or self._formation.error is not None:
            return
        self._send_news(time.monotonic(), may_wait=False)
        self._own_last_words = {**last_words, "told": list(self._routes.links)}
        for rank in self._routes.links:
            self._say_goodbye(rank, self._own_last_words)

    def _say_goodbye(self, rank: int, last_words: Mapping[str, Any]) -> None:
        if self._states[rank] is _State.ALIVE:
            num_bulk = self._routes.num_bulk_sent(rank)
            self._routes.send_fields([(rank, Kind.LEAVING, {**last_words, "bulk": num_bulk})])
            self._unacknowledged.add(rank)

    def _close_sockets(self) -> None:
        self._send_news(time.monotonic(), may_wait=False)
        self._silences.close()
        # Acknowledged notices of an end mean that everything arrived. What lingers is the HELLO of a failed start,
        # and our acknowledgement of that a task leaves that crossed our own.
        self._routes.close_all(linger_seconds=0.5)
