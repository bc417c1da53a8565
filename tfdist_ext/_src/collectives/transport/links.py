"""What is one link, and how does its end show? Sockets and their options."""

from __future__ import annotations

import enum
import errno
import socket
import threading
from collections.abc import Iterator, Sequence

import zmq
import zmq.utils.monitor

from tfdist_ext._src.base import errors
from tfdist_ext._src.collectives.transport import framing
from tfdist_ext._src.collectives.transport.addresses import Address, endpoints_of_local_name, family_of
from tfdist_ext._src.collectives.transport.security import Curve

# Below this, copying is cheaper than telling Python, through pyzmq's collector thread, that a buffer is free
# again.
ZERO_COPY_BYTES = 64 * 1024
_MAX_CONNECT_MILLISECONDS = 5000
_MAX_HEARTBEAT_MILLISECONDS = 1000
_MAX_TIMEOUT_MILLISECONDS = 2**31 - 1
# All tasks of a group may connect at once.
BACKLOG = 4096
_HEAD_FLAGS = int(zmq.NOBLOCK | zmq.SNDMORE)

# Its `wait` returns once the payload of a message may be changed again.
Tracker = zmq.MessageTracker | threading.Event


class LinkEvent(enum.Enum):
    """What happened to a link."""

    UP = enum.auto()
    DOWN = enum.auto()
    # An attempt to connect has failed.
    RETRYING = enum.auto()


_EVENTS = {zmq.EVENT_HANDSHAKE_SUCCEEDED: LinkEvent.UP, zmq.EVENT_DISCONNECTED: LinkEvent.DOWN}
_HANDSHAKE_FAILURES = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
# A peer with another secret closes every handshake, whereas one that is exiting may close one or two.
_CLOSED_HANDSHAKES_OF_A_REJECTION = 3


class Link:
    """The outgoing half of the connection to one peer.

    Liveness is left to ZeroMQ, whose own I/O thread sends and answers heartbeats in C++: a peer that holds
    the Python lock for seconds (importing, tracing a model) still answers, a stopped process or a frozen host
    does not.

    Attributes:
        num_sent: Messages sent since the last `restart_sequence`; the sequence number of the next.
        is_rejected: Whether the handshakes since the last connection have failed as they do between different secrets.
        descriptor: That of the latest TCP connection, which ZeroMQ owns; -1 before the first.
    """

    def __init__(
        self,
        context: zmq.Context,
        address: Address,
        curve: Curve | None,
        peer_timeout_seconds: float,
        reports_retries: bool = False,
    ):
        self._reports_retries = reports_retries
        self.num_sent, self.descriptor = 0, -1
        self.is_rejected, self._num_closed_handshakes = False, 0
        self._socket = context.socket(zmq.PUSH)
        self._socket.linger = 0
        # Unlimited: the layer above decides what is in flight, and a full queue here would block the only
        # thread.
        self._socket.sndhwm = 0
        self._address, self._family = address, family_of(address)
        self._socket.ipv6 = self._family == socket.AF_INET6
        self._socket.reconnect_ivl = 50
        self._socket.reconnect_ivl_max = 400
        timeout_ms = max(1, round(min(1000 * peer_timeout_seconds, _MAX_TIMEOUT_MILLISECONDS)))
        self._socket.heartbeat_ivl = min(max(1, timeout_ms // 5), _MAX_HEARTBEAT_MILLISECONDS)
        self._socket.heartbeat_timeout = timeout_ms
        # A heartbeat queues behind data that the kernel cannot deliver, so it cannot see a peer that froze
        # while it was being sent to. This sets TCP_USER_TIMEOUT, with which the kernel itself gives such a
        # connection up.
        self._socket.setsockopt(zmq.TCP_MAXRT, timeout_ms)
        # ZeroMQ resolves a name again only after an attempt has failed, which takes the kernel two minutes if the
        # name still points to a host that is gone.
        self._socket.connect_timeout = min(timeout_ms, _MAX_CONNECT_MILLISECONDS)
        if curve is not None:
            curve.protect_connector(self._socket)
        retries = zmq.EVENT_CONNECT_RETRIED if self._family is None or reports_retries else 0
        events = sum(_EVENTS) | _HANDSHAKE_FAILURES | zmq.EVENT_CONNECTED | retries
        self.monitor = self._socket.get_monitor_socket(events)
        self._socket.connect(address.connect_endpoint)

    def restart_sequence(self) -> None:
        """Numbers the next message 0, as after every (re)connection."""
        self.num_sent = 0

    def send(self, head: bytes, payload, *, track: bool = False) -> zmq.MessageTracker | None:
        """Queues one message; never blocks.

        Args:
            head: The head frame.
            payload: A contiguous buffer. A large one is not copied, so it must not change before it has been
                sent.
            track: Whether to return a tracker, which is done as soon as `payload` may be changed again.
        """
        self.num_sent += 1
        self._socket.send(head, _HEAD_FLAGS)
        if payload.nbytes < ZERO_COPY_BYTES:
            self._socket.send(payload, zmq.NOBLOCK)
            return None
        return self._socket.send(payload, zmq.NOBLOCK, copy=False, track=track)

    def events(self) -> list[LinkEvent]:
        """What happened since the last call. Blocks only to look up a name that has never resolved."""
        happened, has_retried = [], False
        while self.monitor.poll(0):
            event = zmq.utils.monitor.recv_monitor_message(self.monitor)
            self._note_handshake(event["event"], event["value"])
            if event["event"] in _EVENTS:
                happened.append(_EVENTS[event["event"]])
            elif event["event"] == zmq.EVENT_CONNECT_RETRIED:
                has_retried = True
            elif event["event"] == zmq.EVENT_CONNECTED:
                self.descriptor = int(event["value"])
        if self._family is None:
            self._family = socket.AF_INET if happened else family_of(self._address)
            if self._family == socket.AF_INET6:
                # ZeroMQ's IPv6 mode is not the default because it prefers IPv6 where a name has both families.
                self._socket.disconnect(self._address.connect_endpoint)
                self._socket.ipv6 = True
                self._socket.connect(self._address.connect_endpoint)
        return happened or [LinkEvent.RETRYING] * (has_retried and self._reports_retries)

    def _note_handshake(self, event: int, detail: int) -> None:
        if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self.is_rejected, self._num_closed_handshakes = False, 0
        elif event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:  # Only one side has a secret.
            self.is_rejected = True
        elif event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL and detail == errno.EPIPE:
            self._num_closed_handshakes += 1
            self.is_rejected = self._num_closed_handshakes >= _CLOSED_HANDSHAKES_OF_A_REJECTION

    def close(self, linger_seconds: float = 0.0) -> None:
        """Closes the link, giving what is queued `linger_seconds` to leave."""
        if not self._socket.closed:
            self._socket.disable_monitor()
            self._socket.close(linger=round(1000 * linger_seconds))


class BulkLink:
    """A second way to a peer on the same host, for large messages only: a Unix socket costs less than loopback TCP.

    It needs no liveness of its own: the peer's `Link` stays idle enough for heartbeats, even in mid-transfer. It is
    not encrypted: the bytes stay in the kernel of this host, which has checked whose process the other end is.
    """

    def __init__(self, context: zmq.Context, endpoint: str):
        self.num_sent = 0
        self._socket = context.socket(zmq.PUSH)
        self._socket.linger = 0
        self._socket.sndhwm = 0
        # Unix sockets do not grow their buffers, and every refill interrupts the computation.
        self._socket.sndbuf = 4 << 20
        # Once only, to the peer that announced the name: after its end anybody may take that name. And without a
        # limit in time, since a peer that is stopped for long is the business of its `Link`.
        self._socket.reconnect_ivl = -1
        self._socket.handshake_ivl = 0
        self._socket.connect(endpoint)

    def send(self, head: bytes, payload, *, track: bool = False) -> zmq.MessageTracker | None:
        """Queues one message without copying it; see `Link.send`."""
        self.num_sent += 1
        try:
            self._socket.send(head, _HEAD_FLAGS)
            return self._socket.send(payload, zmq.NOBLOCK, copy=False, track=track)
        except zmq.Again:
            return None  # The process at the other end is gone, which its `Link` is about to tell.

    def close(self, linger_seconds: float = 0.0) -> None:
        """Closes the link, giving what is queued `linger_seconds` to leave."""
        if not self._socket.closed:
            self._socket.close(linger=round(1000 * linger_seconds))


def open_listener(
    context: zmq.Context,
    address: Address,
    task_name: str,
    curve: Curve | None,
    cluster: Sequence[Address] = (),
) -> zmq.Socket:
    """Opens the socket on which `task_name` receives from its peers in `cluster`.

    Raises:
        ClusterSpecError: If the address is in use or belongs to another machine.
    """
    listener = context.socket(zmq.PULL)
    listener.linger = 0
    listener.rcvhwm = 0
    listener.backlog = BACKLOG
    listener.maxmsgsize = framing.MAX_PAYLOAD_BYTES
    if curve is not None:
        curve.protect_listener(listener)
    failure: zmq.ZMQError | None = None
    local = endpoints_of_local_name(address, cluster)
    for endpoints in [local] if local else [[endpoint] for endpoint in address.bind_endpoints()]:
        try:
            for endpoint in endpoints:
                listener.ipv6 = endpoint.startswith("tcp://[")
                listener.bind(endpoint)
            return listener
        except zmq.ZMQError as error:
            failure = error
            if error.errno == zmq.EADDRINUSE:
                break
    listener.close()
    if failure is not None and failure.errno == zmq.EADDRINUSE:
        raise errors.ClusterSpecError(
            f"{task_name} cannot listen on {address}: the address is already in use, perhaps by an earlier run. "
            f"Stop that process (`ss -ltnp 'sport = :{address.port}'` shows it), or give {task_name} another port "
            "in the cluster of every task."
        ) from failure
    raise errors.ClusterSpecError(f"{task_name} cannot listen on {address}: {failure}.") from failure


def listening_host(listener: zmq.Socket) -> str:
    """Returns the numeric address of the interface that `listener` is bound to."""
    endpoint = listener.getsockopt_string(zmq.LAST_ENDPOINT)
    return endpoint.removeprefix("tcp://").rpartition(":")[0].strip("[]")


def receive(listener: zmq.Socket, limit: int) -> Iterator[list[memoryview]]:
    """Yields the frames of up to `limit` waiting messages; never blocks."""
    for _ in range(limit):
        try:
            frames = [listener.recv(zmq.NOBLOCK, copy=False)]
        except zmq.Again:
            return
        while frames[-1].more:
            frames.append(listener.recv(copy=False))
        yield [frame.buffer for frame in frames]
