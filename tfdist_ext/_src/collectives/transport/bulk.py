"""Which peers run on this host, and how do large messages reach them? Unix sockets without files."""

from __future__ import annotations

import os
import secrets
import socket
from typing import Any

import zmq

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.collectives.transport import framing
from tfdist_ext._src.collectives.transport.links import BACKLOG, BulkLink

# The @ makes it an abstract socket, which has no file and ends with its process.
_PREFIX = "ipc://@tfdist_ext-"


class BulkLinks:
    """The socket for large messages of one task, and its links to those of the peers on this host.

    Neither end has a key: the listener admits processes of the same user alone, which the kernel vouches for, and
    a link is opened only to the name that came in a peer's HELLO, over its link that the cluster secret protects.

    Attributes:
        announcement: What peers must know to send large messages here, `{"host": ..., "endpoint": ...}`; only
            `{"name": ...}` where there are no such sockets.
        links: The open links, by rank.
    """

    def __init__(self) -> None:
        host = _this_host()
        endpoint = f"{_PREFIX}{secrets.token_hex(16)}"
        self.announcement: dict[str, str] = (
            {"host": host, "endpoint": endpoint} if host else {"name": socket.gethostname()}
        )
        self.links: dict[int, BulkLink] = {}

    def listen(self, context: zmq.Context) -> zmq.Socket | None:
        """Opens the socket on which this task receives large messages, where there are such sockets."""
        self._context = context
        if "endpoint" not in self.announcement:
            return None
        listener = context.socket(zmq.PULL)
        listener.linger = 0
        listener.rcvhwm = 0
        listener.backlog = BACKLOG
        listener.handshake_ivl = 0
        listener.maxmsgsize = framing.MAX_PAYLOAD_BYTES
        listener.setsockopt(zmq.IPC_FILTER_UID, os.geteuid())
        listener.bind(self.announcement["endpoint"])
        return listener

    def is_on_this_host(self, announcement: Any) -> bool:
        """Returns whether a peer can share Unix sockets with this task."""
        host = self.announcement.get("host")
        return host is not None and isinstance(announcement, dict) and announcement.get("host") == host

    def open(self, rank: int, announcement: Any) -> None:
        """Opens the way to a peer if it is on this host, unless it is open. Call it only while the peer lives."""
        if rank in self.links or not self.is_on_this_host(announcement):
            return
        endpoint = str(announcement.get("endpoint"))
        if endpoint.startswith(_PREFIX):
            self.links[rank] = BulkLink(self._context, endpoint)

    def num_sent(self, rank: int) -> int:
        """Large messages that were sent to a peer."""
        return self.links[rank].num_sent if rank in self.links else 0

    def close(self, rank: int, linger_seconds: float = 0.0) -> None:
        """Closes the way to a peer, if there is one."""
        if rank in self.links:
            self.links.pop(rank).close(linger_seconds)

    def close_all(self, linger_seconds: float) -> None:
        """Closes all of them."""
        for rank in list(self.links):
            self.close(rank, linger_seconds)


def _this_host() -> str | None:
    """Returns a text that is the same for two processes that can share an abstract Unix socket, or None."""
    boot = operating_system.boot_id()
    try:
        spaces = [os.readlink(f"/proc/self/ns/{kind}") for kind in ("net", "user")]
    except OSError:
        return None  # Not Linux: there are no abstract sockets either.
    # Containers may share a network and run as different users, whom the sockets keep apart.
    return " ".join([boot, operating_system.network_id(), *spaces, str(os.geteuid())]) if boot else None


def host_label(announcement: Any) -> str:
    """Returns the text by which a task's announcement identifies its host."""
    fields = announcement if isinstance(announcement, dict) else {}
    return str(fields.get("host") or fields.get("name"))


def has_come(num_received: int, num_sent: Any) -> bool:
    """Returns whether all large messages have come that a peer says it has sent; what is no number is none."""
    return not isinstance(num_sent, int) or num_received >= num_sent
