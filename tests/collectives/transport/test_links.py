"""Links reach a peer whose name appears late or moves. All sockets are on this machine."""

import contextlib
import socket
import time

import pytest
import zmq

from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.collectives.transport import addresses, links
from tfdist_ext._src.collectives.transport.addresses import Address
from tfdist_ext._src.collectives.transport.encrypted_connection import Sender
from tfdist_ext._src.parameter_server import serving
from tfdist_ext.cluster import Task

pytestmark = pytest.mark.quick
DEADLINE_SECONDS = 30
needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="This machine has no IPv6.")


@pytest.fixture
def context():
    context = zmq.Context()
    yield context
    context.destroy(linger=0)


@pytest.fixture
def port():
    reserved = ReservedPorts(1)
    reserved.release()
    return reserved.ports[0]


@pytest.fixture
def hosts(monkeypatch):
    """The addresses that Python finds for the name `pod`; none at first."""
    known, original = [], socket.getaddrinfo

    def resolve(host, *arguments):
        if host == "pod" and not known:
            raise socket.gaierror(socket.EAI_NONAME, "unknown name")
        return [info for one in (known if host == "pod" else [host]) for info in original(one, *arguments)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return known


def wait_until_up(link):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while links.LinkEvent.UP not in link.events():
        assert link.monitor.poll(max(0, 1000 * (deadline - time.monotonic()))), "The link is silent."
        assert time.monotonic() < deadline, "The link did not come up."


@needs_ipv6
@pytest.mark.parametrize(("host", "literal"), [("::1", "[::1]"), ("127.0.0.1", "127.0.0.1")])
def test_a_name_that_appears_late_is_reached_in_its_family(context, port, hosts, monkeypatch, host, literal):
    # ZeroMQ does not use Python's resolver. It rejects this IPv6 literal in IPv4 mode, as it does an IPv6-only name.
    monkeypatch.setattr(Address, "connect_endpoint", f"tcp://{literal}:{port}")
    address = Address("pod", port)
    link = links.Link(context, address, None, 10.0)
    assert link.monitor.poll(1000 * DEADLINE_SECONDS) and link.events() == [] and not address.uses_ipv6
    listener = links.open_listener(context, address, "worker:0", None)
    hosts.append(host)
    wait_until_up(link)
    link.send(b"head", memoryview(b"payload"))
    assert listener.poll(1000 * DEADLINE_SECONDS) and listener.recv_multipart() == [b"head", b"payload"]
    assert address.uses_ipv6 == (host == "::1")
    with contextlib.closing(Sender(links.listening_host(listener), pytest.fail)) as sender:
        socket.create_connection((host, sender.offer["port"]), DEADLINE_SECONDS).close()


@needs_ipv6
def test_a_name_with_both_families_uses_ipv4(hosts):
    hosts += ["2001:db8::7", "192.0.2.7"]
    assert not Address("pod", 2222).uses_ipv6
    assert Address("pod", 2222).bind_endpoints() == ["tcp://192.0.2.7:2222", "tcp://0.0.0.0:2222"]


@pytest.mark.parametrize(
    ("own", "peers", "expected"),
    [
        ("127.0.1.1", ["192.0.2.2", "192.0.2.3", "pod"], ["127.0.1.1", "192.0.2.1"]),
        ("127.0.1.1", ["pod"], ["127.0.1.1"]),
        ("127.0.1.1", ["192.0.2.2", "198.51.100.2"], []),  # Two interfaces.
        ("127.0.1.1", ["203.0.113.2"], []),  # No route yet.
        ("192.0.2.1", ["192.0.2.2"], []),
    ],
)
def test_a_name_that_resolves_to_loopback_listens_towards_its_peers(hosts, monkeypatch, own, peers, expected):
    routes = {"192.0.2.2": "192.0.2.1", "192.0.2.3": "192.0.2.1", "198.51.100.2": "198.51.100.1"}
    monkeypatch.setattr(addresses, "_source_towards", lambda host, port: routes.get(host))
    hosts.append(own)
    endpoints = addresses.endpoints_of_local_name(Address("pod", 2222), [Address(one, 1) for one in peers])
    assert endpoints == [f"tcp://{host}:2222" for host in expected]


def test_an_attempt_at_a_silent_address_is_given_up(context, monkeypatch):
    monitor = zmq.Socket.get_monitor_socket
    monkeypatch.setattr(
        zmq.Socket, "get_monitor_socket", lambda self, _: monitor(self, zmq.EVENT_CONNECT_RETRIED)
    )
    # Linux drops the SYNs for a full backlog, and itself gives such an attempt up only after 127 s.
    with socket.create_server(("127.0.0.1", 0), backlog=0) as silent:
        with socket.create_connection(silent.getsockname(), DEADLINE_SECONDS):
            link = links.Link(context, Address(*silent.getsockname()), None, 0.1)
            assert link.monitor.poll(1000 * DEADLINE_SECONDS)


@needs_ipv6
def test_a_port_that_is_taken_only_for_ipv6_is_not_free(port):
    with socket.create_server(("::1", port), family=socket.AF_INET6):
        with pytest.raises(OSError, match="ps:0 cannot listen"):
            serving._check_free(Task("ps", 0), f"[::1]:{port}")
