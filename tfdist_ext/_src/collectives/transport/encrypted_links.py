"""Moves large messages between hosts from CURVE to AES-GCM, which CPUs accelerate.

With its first large message to a peer, a task sends `OFFER_CONNECTION` over CURVE: a temporary port and a new random
secret. The peer connects, authenticates one empty message, and answers `ACCEPT_CONNECTION` over CURVE. Until then
messages use CURVE, so a blocked port delays nothing. From then on, a failure of the connection loses the peer.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tfdist_ext._src.collectives.transport.addresses import Address
from tfdist_ext._src.collectives.transport.encrypted_connection import Receiver, Sender, log_fallback
from tfdist_ext._src.collectives.transport.framing import Kind
from tfdist_ext._src.collectives.transport.handshake import Outgoing
from tfdist_ext._src.collectives.transport.records import Allocator

_JOIN_SECONDS = 1.0


def eligible_peers(addresses: Sequence[Address], rank: int) -> dict[int, Address]:
    """Returns the peers that may get a second connection: none if either address is loopback."""
    if addresses[rank].is_loopback:
        return {}
    return {peer: at for peer, at in enumerate(addresses) if peer != rank and not at.is_loopback}


class EncryptedLinks:
    """The AES-GCM connections of one task. Methods and callbacks run under the engine's lock.

    Args:
        peers: Addresses of the eligible peers by rank; empty without a cluster secret.
        host: Numeric address on which this task listens.
        peer_timeout_seconds: See `Receiver`.
        allocate: Provides the memory of received payloads.
        call: Schedules a function in the engine thread.
        send_control: Sends messages over CURVE.
        on_message: Called with the rank, head and payload of a received message.
        on_failure: Called with the rank and the error if an established connection fails.

    Attributes:
        links: The connections that peers have accepted, by rank.
    """

    def __init__(
        self,
        peers: Mapping[int, Address],
        host: str,
        *,
        peer_timeout_seconds: float,
        allocate: Allocator,
        call: Callable[[Callable[[], None]], None],
        send_control: Callable[[Outgoing], None],
        on_message: Callable[[int, memoryview, memoryview], None],
        on_failure: Callable[[int, Exception], None],
    ):
        self._peers, self._host = dict(peers), host
        self._peer_timeout_seconds = peer_timeout_seconds
        self._allocate = allocate
        self._call, self._send_control = call, send_control
        self._on_message, self._on_failure = on_message, on_failure
        self._offered: set[int] = set()
        self._senders: dict[int, Sender] = {}
        self._receivers: dict[int, Receiver] = {}
        self.links: dict[int, Sender] = {}

    def link_to(self, rank: int) -> Sender | None:
        """Returns the connection to a peer if it is ready. The first call starts to set it up."""
        if rank in self._peers and rank not in self._offered:
            self._offered.add(rank)
            # The sender's thread must not inherit the CPU affinity or the namespaces of a caller.
            self._in_engine(rank, self._offer)()
        return self.links.get(rank)

    def receive_offer(self, rank: int, offer: Mapping[str, Any]) -> None:
        """Connects to a peer in the background."""
        if rank in self._peers and rank not in self._receivers:
            self._receivers[rank] = Receiver(
                self._peers[rank],
                offer,
                peer_timeout_seconds=self._peer_timeout_seconds,
                allocate=self._allocate,
                on_established=self._in_engine(rank, self._accept),
                on_message=self._in_engine(rank, self._on_message),
                on_failure=self._in_engine(rank, self._on_failure),
            )

    def receive_acceptance(self, rank: int) -> None:
        """Starts to use the connection that was offered to a peer."""
        if rank in self._peers and rank in self._senders:
            self.links[rank] = self._senders[rank]

    def num_sent(self, rank: int) -> int:
        """Returns the number of messages sent to a peer."""
        return self.links[rank].num_sent if rank in self.links else 0

    def close(self, rank: int) -> None:
        """Closes both directions permanently."""
        self._peers.pop(rank, None)
        self.links.pop(rank, None)
        for end in (self._senders.get(rank), self._receivers.get(rank)):
            if end is not None:
                end.close()

    def close_all(self) -> None:
        """Closes all connections and waits briefly for their threads."""
        for rank in list(self._peers):
            self.close(rank)
        deadline = time.monotonic() + _JOIN_SECONDS
        for end in (*self._senders.values(), *self._receivers.values()):
            end.join(max(0.0, deadline - time.monotonic()))

    def _offer(self, rank: int) -> None:
        try:
            self._senders[rank] = Sender(self._host, self._in_engine(rank, self._on_failure))
        except OSError as error:
            log_fallback(error)
        else:
            self._send_control([(rank, Kind.OFFER_CONNECTION, self._senders[rank].offer)])

    def _accept(self, rank: int) -> None:
        self._send_control([(rank, Kind.ACCEPT_CONNECTION, {})])

    def _in_engine(self, rank: int, callback: Callable[..., None]) -> Callable[..., None]:
        def unless_closed(*arguments: Any) -> None:
            if rank in self._peers:
                callback(rank, *arguments)

        return lambda *arguments: self._call(functools.partial(unless_closed, *arguments))
