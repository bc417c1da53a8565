"""Reports peers whose heartbeats have stopped, and decides when they are lost.

TCP doubles the pause between retransmissions, so a connection can stay silent for twice as long as the outage. The
timers of ZeroMQ and the kernel are therefore set to `connection_timeout_seconds`. At the peer timeout, a new connection
shows whether the outage is over, in which case the old connections get the rest of that time to recover.
"""

from __future__ import annotations

import contextlib
import dataclasses
import socket
import struct
import sys
import threading
from collections.abc import Callable, Mapping, Sequence

from absl import logging

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.collectives.transport import topology

NOTICE_SECONDS = 5.0
CHECK_SECONDS = 1.0
_NOTICE_AGAIN_SECONDS = 30.0
# A new connection may lose its first packet, and the silence may have begun one heartbeat before the outage.
_PROBE_SECONDS = 4.0
_UNREACHABLE_SECONDS = 3.0
# Linux's longest pause between two retransmissions.
_MAX_BACKOFF_SECONDS = 120.0
# `tcpi_last_data_recv` and `tcpi_last_ack_recv` of Linux's `struct tcp_info`, in milliseconds.
_TCP_INFO = struct.Struct("52xII")


def is_monitored(peer_timeout_seconds: float) -> bool:
    """Returns whether a mesh uses `Silences`. Otherwise the timers of its connections enforce the timeout."""
    return sys.platform == "linux" and peer_timeout_seconds > NOTICE_SECONDS


def connection_timeout_seconds(peer_timeout_seconds: float) -> float:
    """Returns the silence after which ZeroMQ and the kernel close a connection."""
    if not is_monitored(peer_timeout_seconds):
        return peer_timeout_seconds
    outage_seconds = peer_timeout_seconds + _PROBE_SECONDS + CHECK_SECONDS
    return outage_seconds + min(outage_seconds, _MAX_BACKOFF_SECONDS) + NOTICE_SECONDS


@dataclasses.dataclass(frozen=True)
class Reading:
    """The state of the connection to one peer.

    Attributes:
        silent_seconds: Time since the peer's process last answered a heartbeat.
        unacknowledged_seconds: Time since its host last acknowledged a packet.
        address: The numeric host and the port of the peer.
    """

    silent_seconds: float
    unacknowledged_seconds: float
    address: tuple[str, int]


def read(descriptor: int) -> Reading | None:
    """Returns the state of a TCP connection, or None if it has been closed."""
    try:
        with socket.fromfd(descriptor, socket.AF_INET, socket.SOCK_STREAM) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            data_ms, acknowledgement_ms = _TCP_INFO.unpack(info)
            return Reading(data_ms / 1000, acknowledgement_ms / 1000, connection.getpeername()[:2])
    except (OSError, struct.error):
        return None


class Probe:
    """A new connection to a peer. ZeroMQ's own thread greets it, unless the process is frozen. Never blocks."""

    def __init__(self, address: tuple[str, int]):
        self._socket = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
        self._socket.setblocking(False)
        self._socket.connect_ex(address)

    def failure(self) -> str | None:
        """Returns why the peer has not greeted so far, or None if it has."""
        with contextlib.suppress(OSError):
            if self._socket.recv(1, socket.MSG_PEEK):
                return None
        with contextlib.suppress(OSError):
            self._socket.getpeername()
            return "its process is frozen"
        return "its host is unreachable"

    def close(self) -> None:
        """Closes the connection."""
        self._socket.close()


@dataclasses.dataclass
class _Peer:
    silent_seconds: float = 0.0
    next_notice_seconds: float = NOTICE_SECONDS
    probe: Probe | None = None
    probed_at: float = 0.0
    is_reachable: bool = False


def _warn(message: str) -> None:
    # A thread that waits for a collective may hold the lock of a log handler, so the engine must not wait for it.
    try:
        threading.Thread(target=logging.warning, args=("%s", message), daemon=True).start()
    except RuntimeError:  # Python starts no thread while it exits.
        logging.warning("%s", message)


class Silences:
    """Tracks the silence of each peer. Written under the engine's lock; other threads may read `interrupted`.

    Args:
        task: The name of this task.
        peers: The name and address of every task by rank, for messages.
        timeout_seconds: The longest outage to wait for.
        warn: Logs a message.
        probe: Opens a new connection to an address.

    Attributes:
        interrupted: The ranks that are silent, or whose other connections may not have recovered yet.
        unreachable: The ranks whose hosts do not acknowledge packets.
    """

    def __init__(
        self,
        task: str,
        peers: Sequence[str],
        timeout_seconds: float,
        warn: Callable[[str], None] = _warn,
        probe: Callable[[tuple[str, int]], Probe] = Probe,
    ):
        self._task, self._names, self._timeout_seconds = task, peers, timeout_seconds
        self._warn, self._probe = warn, probe
        self._peers: dict[int, _Peer] = {}
        self._recovering_until: dict[int, float] = {}
        self._checked_at: float | None = None
        self.interrupted: tuple[int, ...] = ()
        self.unreachable: frozenset[int] = frozenset()

    def is_due(self, now: float) -> bool:
        """Returns whether it is time for the next `check`."""
        return self._checked_at is None or now - self._checked_at >= CHECK_SECONDS

    def check(self, readings: Mapping[int, Reading], now: float) -> dict[int, str]:
        """Takes the state of all live connections, logs changes, and returns the reason for each lost rank."""
        # Time in which this process was suspended does not count, because its peers may have been suspended too.
        elapsed = 0.0 if self._checked_at is None else min(now - self._checked_at, 2 * CHECK_SECONDS)
        self._checked_at = now
        awaited: dict[int, float] = {}
        recovering: dict[int, float] = {}
        back, lost = {}, {}
        for rank in self._peers.keys() - readings.keys():
            self._forget(rank)
        for rank, reading in readings.items():
            peer = self._peers.setdefault(rank, _Peer())
            if reading.silent_seconds < peer.silent_seconds:
                if peer.silent_seconds >= NOTICE_SECONDS:
                    back[rank] = peer.silent_seconds
                    self._recovering_until[rank] = now + min(peer.silent_seconds, _MAX_BACKOFF_SECONDS)
                self._forget(rank)
                continue
            peer.silent_seconds = min(reading.silent_seconds, peer.silent_seconds + elapsed)
            if peer.silent_seconds >= peer.next_notice_seconds:
                (recovering if peer.is_reachable else awaited)[rank] = peer.silent_seconds
                peer.next_notice_seconds += _NOTICE_AGAIN_SECONDS
            if peer.silent_seconds >= self._timeout_seconds and (cause := self._cause(peer, reading, now)):
                lost[rank] = (
                    f"it has not responded for {peer.silent_seconds:.0f} s: {cause}. To wait longer, set "
                    f"{environment.PEER_TIMEOUT}"
                )
        self._recovering_until = {rank: end for rank, end in self._recovering_until.items() if now < end}
        silent = {rank for rank, peer in self._peers.items() if peer.silent_seconds >= NOTICE_SECONDS}
        self.interrupted = tuple(sorted(silent | self._recovering_until.keys()))
        self.unreachable = frozenset(
            rank for rank, one in readings.items() if one.unacknowledged_seconds >= _UNREACHABLE_SECONDS
        )
        if awaited:
            self._warn(
                f"{self._task} has had no response from {self._listed(awaited)} for {max(awaited.values()):.0f} s, "
                f"and waits up to {self._timeout_seconds:g} s ({environment.PEER_TIMEOUT})."
            )
        if recovering:
            self._warn(
                f"{self._task} can reach {self._listed(recovering)} again, and waits for TCP to retransmit."
            )
        if back:
            verb = "is" if len(back) == 1 else "are"
            self._warn(f"{self._listed(back)} {verb} back after {max(back.values()):.0f} s.")
        return lost

    def close(self) -> None:
        """Closes the probes."""
        for rank in list(self._peers):
            self._forget(rank)

    def _cause(self, peer: _Peer, reading: Reading, now: float) -> str | None:
        if peer.probe is None:
            peer.probe, peer.probed_at = self._probe(reading.address), now
        if now - peer.probed_at < _PROBE_SECONDS:
            return None
        if (cause := peer.probe.failure()) is None:
            peer.is_reachable = True
            self._forget_probe(peer)
        return cause

    def _forget(self, rank: int) -> None:
        self._forget_probe(self._peers.pop(rank))

    def _forget_probe(self, peer: _Peer) -> None:
        if peer.probe is not None:
            peer.probe.close()
            peer.probe = None

    def _listed(self, ranks: Mapping[int, float]) -> str:
        return topology.listed([self._names[rank] for rank in sorted(ranks)])
