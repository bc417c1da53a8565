"""Carries the messages of a mesh: over a link, a Unix socket or an AES-GCM connection, each opened on first use."""

from __future__ import annotations

import functools
import time
from collections.abc import Iterable, Sequence
from typing import Any, Protocol

import zmq

from tfdist_ext._src.collectives.transport import encrypted_links, framing, records, topology
from tfdist_ext._src.collectives.transport.addresses import Address
from tfdist_ext._src.collectives.transport.bulk import BulkLinks
from tfdist_ext._src.collectives.transport.encrypted_connection import Sender
from tfdist_ext._src.collectives.transport.engine import Engine
from tfdist_ext._src.collectives.transport.framing import Kind
from tfdist_ext._src.collectives.transport.handshake import Identity, Outgoing
from tfdist_ext._src.collectives.transport.inbox import Inbox
from tfdist_ext._src.collectives.transport.link_table import LinkTable
from tfdist_ext._src.collectives.transport.links import (
    ZERO_COPY_BYTES,
    BulkLink,
    Link,
    LinkEvent,
    Tracker,
    listening_host,
    receive,
)
from tfdist_ext._src.collectives.transport.packets import MAX_PACKET_PAYLOAD_BYTES, PacketLink, Packets

EMPTY = memoryview(b"")
_MESSAGES_PER_ROUND = 64


class Callbacks(Protocol):
    """What `Routes` calls, always under the engine's lock."""

    def _on_frames(self, frames: Sequence[memoryview], is_bulk: bool) -> None: ...

    def _on_decrypted(self, rank: int, head: memoryview, payload: memoryview) -> None: ...

    def _on_encrypted_failure(self, rank: int, error: Exception) -> None: ...

    def _on_packet(self, source: int, sequence: int, body: bytes, payload: memoryview) -> None: ...

    def _on_packet_failure(self, rank: int, error: Exception) -> None: ...

    def _incarnation_of(self, rank: int) -> int | None: ...

    def _on_link_event(self, rank: int, event: LinkEvent) -> None: ...

    def _on_new_link(self, rank: int) -> None: ...

    def _bulk_of(self, rank: int) -> Any: ...


class Routes:
    """All sockets of one task of a mesh. See `Mesh` for the arguments.

    Attributes:
        links: The ZeroMQ links, which carry small messages and heartbeats.
        bulk: The Unix sockets for large messages within this host.
        packets: Receives short messages within this host; None if no peer can send any.
        announcement: What peers on this host need to use `bulk` and `packets`.
        encrypted: The connections for large messages to other hosts.
        connecting_since: By rank, when each link that was opened on demand and is not up yet was opened.
    """

    def __init__(
        self,
        engine: Engine,
        addresses: Sequence[Address],
        identity: Identity,
        callbacks: Callbacks,
        *,
        secret: str | None,
        peer_timeout_seconds: float,
        allocate: records.Allocator,
    ):
        rank = identity.rank
        self._identity, self._callbacks = identity, callbacks
        self._closed: set[int] = set()
        self.connecting_since: dict[int, float] = {}
        self.bulk = BulkLinks()
        self.announcement = dict(self.bulk.announcement)
        self.packets: Packets | None = None
        self._packet_links: dict[int, PacketLink | None] = {}
        self.links = LinkTable(
            engine,
            addresses,
            rank,
            identity.task_names[rank],
            secret=secret,
            peer_timeout_seconds=peer_timeout_seconds,
            on_event=self._watch,
        )
        try:
            self.bulk_listener = self.bulk.listen(self.links.context)
            for peer in topology.first_peers(rank, len(addresses)):
                self.links.open(peer)
            if self.bulk_listener is not None:
                self.packets = Packets(
                    identity,
                    allocate=allocate,
                    incarnation_of=callbacks._incarnation_of,
                    on_message=callbacks._on_packet,
                    on_failure=callbacks._on_packet_failure,
                )
                self.announcement |= self.packets.announcement
        except BaseException:
            self.links.close_all(linger_seconds=0)
            raise
        self._listeners = [one for one in (self.links.listener, self.bulk_listener) if one is not None]
        for listener in self._listeners:
            engine.watch(listener, functools.partial(self._receive, listener, _MESSAGES_PER_ROUND))
        self.encrypted = encrypted_links.EncryptedLinks(
            encrypted_links.eligible_peers(addresses, rank) if secret else {},
            listening_host(self.links.listener),
            peer_timeout_seconds=peer_timeout_seconds,
            allocate=allocate,
            call=engine.call,
            send_control=self.send_fields,
            on_message=callbacks._on_decrypted,
            on_failure=callbacks._on_encrypted_failure,
        )

    def send(
        self, rank: int, kind: Kind, body: bytes = b"", payload: Any = EMPTY, track: bool = False
    ) -> Tracker | None:
        """Queues a message, or drops it if the peer's connections were closed; see `Link.send`."""
        if rank not in self.links:
            if rank in self._closed:
                return None
            self.links.open(rank, reports_retries=True)
            self.connecting_since[rank] = time.monotonic()
            self._callbacks._on_new_link(rank)
        link: Link | BulkLink | Sender = self.links[rank]
        if kind is Kind.DATA and payload.nbytes >= ZERO_COPY_BYTES:
            if rank in self.links.up:
                self.bulk.open(rank, self._callbacks._bulk_of(rank))
            bulk_link = self.bulk.links.get(rank) or self.encrypted.link_to(rank)
            if bulk_link is not None:
                kind, link = Kind.BULK_DATA, bulk_link
        head = framing.pack_head(kind, self._identity.rank, self._identity.incarnation, link.num_sent, body)
        return link.send(head, payload, track=track)

    def start_packets(self, peers: Iterable[int]) -> Inbox | None:
        """Starts to receive packets and returns their inbox, or closes it if no peer is on this host."""
        if self.packets is not None:
            if any(self.bulk.is_on_this_host(self._callbacks._bulk_of(rank)) for rank in peers):
                self.packets.start()
                return self.packets.inbox
            self.packets.close()
            self.packets = None
        return None

    def send_packet(self, rank: int, body: bytes, payload: Any) -> bool:
        """See `Mesh.send_now`."""
        if rank not in self._packet_links and self.packets is not None and rank in self.links.up:
            peer = self._callbacks._bulk_of(rank)
            self._packet_links[rank] = self.packets.connect(peer) if self.bulk.is_on_this_host(peer) else None
        link = self._packet_links.get(rank)
        return link is not None and payload.nbytes <= MAX_PACKET_PAYLOAD_BYTES and link.send(body, payload)

    def send_fields(self, messages: Outgoing) -> None:
        """Queues messages with a JSON payload."""
        for rank, kind, fields in messages:
            if kind is Kind.HELLO:
                self.links[rank].restart_sequence()
            self.send(rank, kind, payload=memoryview(framing.pack_json(fields)))

    def num_bulk_sent(self, rank: int) -> int:
        """Returns how many messages have taken a second connection to a peer."""
        return self.bulk.num_sent(rank) + self.encrypted.num_sent(rank)

    def drain(self) -> None:
        """Receives everything that is waiting."""
        self.drain_packets()
        for listener in self._listeners:
            self._receive(listener, limit=1 << 30)

    def drain_packets(self) -> None:
        """Receives all packets that peers have sent so far."""
        if self.packets is not None:
            self.packets.inbox.drain()

    def close(self, rank: int, linger_seconds: float = 0.0) -> None:
        """Closes the connections to a peer permanently."""
        self._closed.add(rank)
        self.connecting_since.pop(rank, None)
        self.links.close(rank, linger_seconds)
        self.bulk.close(rank)
        if link := self._packet_links.pop(rank, None):
            link.close()
        self.encrypted.close(rank)

    def close_all(self, linger_seconds: float) -> None:
        """Closes all sockets."""
        self._closed.update(range(len(self._identity.task_names)))
        for link in filter(None, self._packet_links.values()):
            link.close()
        if self.packets is not None:
            self.packets.close()
        self.bulk.close_all(linger_seconds)
        self.links.close_all(linger_seconds)
        self.encrypted.close_all()

    def _receive(self, listener: zmq.Socket, limit: int) -> None:
        for frames in receive(listener, limit):
            # The notice of a failure or a departure must not overtake the data before it.
            if listener is not self.bulk_listener:
                self.drain_packets()
            self._callbacks._on_frames(frames, listener is self.bulk_listener)

    def _watch(self, rank: int, event: LinkEvent) -> None:
        if event is LinkEvent.UP:
            self.connecting_since.pop(rank, None)
        self._callbacks._on_link_event(rank, event)
