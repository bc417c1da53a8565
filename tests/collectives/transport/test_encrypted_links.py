"""Large messages over AES-GCM: records, setup, fallback and failures."""

import contextlib
import itertools
import socket
import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest

from tests.collectives.groups import DEADLINE_SECONDS, connected, each, names
from tfdist_ext import errors
from tfdist_ext._src.collectives.transport import encrypted_connection, encrypted_links, records
from tfdist_ext._src.collectives.transport.framing import ProtocolViolation
from tfdist_ext.collectives import ProcessGroup
from tfdist_ext.testing import lab

pytestmark = pytest.mark.processes
SECRET = "correct horse battery"
KEY = bytes(range(32))
VALUES = np.arange(300_001.0)
needs_lab = pytest.mark.skipif(lab.why_not() is not None, reason=f"{lab.why_not()}")


def written(*payloads):
    """Returns the ciphertext of each message."""
    parts, messages = [], []
    writer = records.RecordWriter(SimpleNamespace(sendall=lambda data: parts.append(bytes(data))), KEY)
    for payload in payloads:
        writer.write(b"head", memoryview(payload))
        messages.append(b"".join(parts))
        parts.clear()
    return messages


def read(stream, count=1, key=KEY):
    near, far = socket.socketpair()
    with near, far:
        far.sendall(stream)
        far.shutdown(socket.SHUT_WR)
        reader = records.RecordReader(near, key)
        return [bytes(reader.read()[1]) for _ in range(count)]


def test_messages_span_records_and_keys(monkeypatch):
    monkeypatch.setattr(records, "_RECORD_BYTES", 16)
    monkeypatch.setattr(records, "_RECORDS_PER_KEY", 3)
    payloads = [b"x" * length for length in (0, 15, 16, 17, 100)]
    stream = b"".join(written(*payloads))
    assert read(stream, 5) == payloads and b"x" * 8 not in stream and b"head" not in stream
    ciphers, nonces = zip(*itertools.islice(records._ciphers_and_nonces(KEY), 9), strict=True)
    assert len(set(nonces)) == 9
    assert len({cipher.encrypt(bytes(12), b"", None) for cipher in ciphers}) == 3


def test_modified_replayed_reordered_and_truncated_messages_are_rejected():
    first, second = written(b"gradient", b"gradient")
    modified = [first[:i] + bytes([first[i] ^ 1]) + first[i + 1 :] + second for i in range(len(first))]
    for stream in (*modified, first + first, second + first):
        with pytest.raises(ProtocolViolation, match="failed authentication"):
            read(stream, 2)
    with pytest.raises(ProtocolViolation):
        read(first, key=bytes(32))
    with pytest.raises(ConnectionError):
        read(first[:-1])


def test_a_wrong_token_gets_nothing_and_the_port_closes_after_the_right_one():
    with contextlib.closing(encrypted_connection.Sender("127.0.0.1", lambda error: None)) as sender:
        for token, num_bytes in ((bytes(16), 0), (bytes.fromhex(sender.offer["token"]), 1)):
            with socket.create_connection(("127.0.0.1", sender.offer["port"]), DEADLINE_SECONDS) as client:
                client.sendall(token)
                assert len(client.recv(1)) == num_bytes
        assert sender._listener.fileno() == -1


@pytest.fixture
def no_unix_sockets(monkeypatch):
    monkeypatch.setattr("tfdist_ext._src.collectives.transport.bulk._this_host", lambda: None)


@pytest.fixture
def as_hosts(monkeypatch, no_unix_sockets):
    """Treats loopback tasks as if each had its own host."""
    monkeypatch.setattr(encrypted_links, "eligible_peers", lambda addresses, rank: dict(enumerate(addresses)))


def sums(groups):
    return each(groups, lambda group: group.all_reduce(VALUES, name="sum"))


def check_sums(groups):
    for result in sums(groups):
        np.testing.assert_array_equal(result, VALUES * len(groups))


def sum_until_upgraded(groups):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not all(group.arrivals.num_bulk((group.rank - 1) % group.size) for group in groups):
        assert time.monotonic() < deadline
        check_sums(groups)


@pytest.mark.parametrize("size", [2, 3])
def test_each_connection_has_its_own_secret_and_ends_with_the_group(as_hosts, size):
    with connected(size, secret=SECRET) as groups:
        sum_until_upgraded(groups)
        senders = [sender for group in groups for sender in group._mesh._routes.encrypted.links.values()]
        assert len({sender.offer["secret"] for sender in senders}) == size
    assert not any(group.last_failure for group in groups)
    assert not [thread for thread in threading.enumerate() if "AES-GCM" in thread.name]


@pytest.mark.parametrize(("layout", "secret"), [("no_unix_sockets", SECRET), ("as_hosts", None)])
def test_no_port_is_opened_on_loopback_or_without_a_secret(request, layout, secret):
    request.getfixturevalue(layout)
    with connected(2, secret=secret, insecure=not secret) as groups:
        check_sums(groups)
        assert not any(group._mesh._routes.encrypted._offered for group in groups)


@pytest.mark.full
def test_the_last_messages_of_a_task_that_leaves_arrive(as_hosts):
    with connected(2, secret=SECRET) as groups:
        sum_until_upgraded(groups)
        large = np.arange(3_000_000.0)
        groups[1].submit_all_gather(large, name="last")
        groups[1].close()
        np.testing.assert_array_equal(groups[0].all_gather(large[:1], name="last")[1], large)


@pytest.mark.parametrize("reason", ["failed authentication", "connection closed"])
def test_a_failed_connection_loses_the_peer_on_both_sides(as_hosts, reason):
    with connected(2, secret=SECRET, collective_timeout_seconds=10) as groups:
        sum_until_upgraded(groups)
        (connection,) = groups[0]._mesh._routes.encrypted.links[1]._sockets
        if reason == "connection closed":
            connection.shutdown(socket.SHUT_RDWR)
        else:
            connection.sendall(b"?")
        found = sums(groups)
        assert all(isinstance(error, errors.PeerLostError) for error in found), found
        assert any(reason in str(group.last_failure) for group in groups)


@contextlib.contextmanager
def on_hosts(hosts, *, ipv6=False, **options):
    addresses = [f"[{host.address6}]:2222" if ipv6 else f"{host.address}:2222" for host in hosts]
    options |= {"task_names": names(2), "secret": SECRET, "collective_timeout_seconds": 15}

    def connect(rank):
        lab.enter(hosts[rank].pid)
        return ProcessGroup.connect(addresses, rank, start_timeout_seconds=15, **options)

    groups = each(range(2), connect)
    try:
        yield groups
    finally:
        each(groups, lambda group: group.close())


@pytest.mark.full
@needs_lab
@pytest.mark.parametrize("action", ["drop", "reject with tcp reset"])
def test_a_firewall_that_opens_only_the_configured_port(no_unix_sockets, monkeypatch, action):
    fallbacks = threading.Semaphore(0)
    monkeypatch.setattr(encrypted_connection, "_SETUP_SECONDS", 0.5)
    monkeypatch.setattr(encrypted_connection, "log_fallback", lambda error: fallbacks.release())
    with lab.Lab(2) as network:
        for host in network.hosts:
            host.run("nft", f"add rule inet lab input tcp flags == syn tcp dport != 2222 {action}")
        with on_hosts(network.hosts) as groups:
            check_sums(groups)
            assert all(fallbacks.acquire(timeout=DEADLINE_SECONDS) for _ in range(4))
            check_sums(groups)
            assert not any(group._mesh._routes.encrypted.links for group in groups)


@pytest.mark.full
@needs_lab
@pytest.mark.parametrize("ipv6", [False, True])
def test_a_silent_cut_of_only_the_second_connection_loses_the_peer(no_unix_sockets, ipv6):
    with lab.Lab(2) as network, on_hosts(network.hosts, ipv6=ipv6, peer_timeout_seconds=2) as groups:
        sum_until_upgraded(groups)
        port = groups[0]._mesh._routes.encrypted.links[1].offer["port"]
        network.hosts[1].run("nft", f"add rule inet lab input tcp sport {port} drop")
        found = sums(groups)
        assert all(isinstance(error, errors.PeerLostError) for error in found), found
