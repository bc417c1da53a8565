"""The listener of one task and its outgoing links, which are opened one by one."""

from __future__ import annotations

import functools
import selectors
from collections.abc import Callable, Iterator, Sequence

import zmq

from tfdist_ext._src.collectives.transport import open_files, security
from tfdist_ext._src.collectives.transport.addresses import Address
from tfdist_ext._src.collectives.transport.engine import Engine
from tfdist_ext._src.collectives.transport.links import Link, LinkEvent, open_listener

# A link, the two ends of its monitor, and a link for large messages.
_SOCKETS_PER_PEER = 4
_DEFAULT_SOCKETS = 1023


class LinkTable:
    """Owns the ZeroMQ context of a task. Used before the engine starts, and then only under its lock.

    Args:
        engine: Runs the callbacks.
        addresses: The address of every task, by rank.
        rank: This task.
        name: Its name, for errors.
        secret: The cluster secret, or None.
        peer_timeout_seconds: Silence after which a link counts as down.
        on_event: Called with the rank and each event of an open link.

    Attributes:
        context: The ZeroMQ context.
        listener: Receives from all peers.
        up: The ranks whose links are connected.

    Raises:
        ClusterSpecError: The address is in use, or the limit of open files is too low.
    """

    def __init__(
        self,
        engine: Engine,
        addresses: Sequence[Address],
        rank: int,
        name: str,
        *,
        secret: str | None,
        peer_timeout_seconds: float,
        on_event: Callable[[int, LinkEvent], None],
    ):
        open_files.reserve(name, rank, len(addresses))
        self._engine, self._addresses, self._on_event = engine, addresses, on_event
        self._curve = security.Curve(secret) if secret else None
        self._peer_timeout_seconds = peer_timeout_seconds
        self._links: dict[int, Link] = {}
        self.up: set[int] = set()
        self.context = zmq.Context()
        # Closed sockets count until ZeroMQ's reaper has freed them.
        self.context.set(zmq.MAX_SOCKETS, _DEFAULT_SOCKETS + 2 * _SOCKETS_PER_PEER * len(addresses))
        try:
            if self._curve is not None:
                gatekeeper = security.Gatekeeper(self.context, self._curve)
                engine.watch(gatekeeper.socket, gatekeeper.answer_requests)
            self.listener = open_listener(self.context, addresses[rank], name, self._curve, addresses)
        except BaseException:
            self.context.destroy(linger=0)
            raise
        # ZeroMQ's poller queries each of its sockets on every call, so the idle monitors share one descriptor.
        self._monitors = selectors.DefaultSelector()
        engine.watch(self._monitors.fileno(), self._read_monitors)

    def __contains__(self, rank: int) -> bool:
        return rank in self._links

    def __getitem__(self, rank: int) -> Link:
        return self._links[rank]

    def __iter__(self) -> Iterator[int]:
        return iter(sorted(self._links))

    def open(self, rank: int, *, reports_retries: bool = False) -> None:
        """Starts to connect to a peer, unless its link is open."""
        if rank not in self._links:
            link = self._links[rank] = Link(
                self.context, self._addresses[rank], self._curve, self._peer_timeout_seconds, reports_retries
            )
            self._monitors.register(link.monitor.FD, selectors.EVENT_READ, rank)
            # The descriptor signals only after a read that has found nothing.
            self._engine.call(functools.partial(self._read_monitor, rank))

    def close(self, rank: int, linger_seconds: float = 0.0) -> None:
        """Closes the link to a peer, if it is open."""
        if (link := self._links.pop(rank, None)) is not None:
            self.up.discard(rank)
            self._monitors.unregister(link.monitor.FD)
            link.close(linger_seconds)
            link.monitor.close(linger=0)

    def close_all(self, linger_seconds: float) -> None:
        """Closes all sockets of the context."""
        for rank in self:
            self.close(rank, linger_seconds)
        self._monitors.close()
        self.context.destroy()

    def _read_monitors(self) -> None:
        for key, _ in self._monitors.select(0):
            self._read_monitor(key.data)

    def _read_monitor(self, rank: int) -> None:
        link = self._links.get(rank)
        for event in link.events() if link else ():
            # A callback may have closed the link, and a failed attempt to connect may end with DOWN.
            if self._links.get(rank) is link and (event is not LinkEvent.DOWN or rank in self.up):
                (self.up.add if event is LinkEvent.UP else self.up.discard)(rank)
                self._on_event(rank, event)
