"""The lab itself: who reaches whom, what a broken network does to packets, and that nothing is left of it."""

import concurrent.futures
import contextlib
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import time

import pytest

from tfdist_ext.testing import lab

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.full,
    pytest.mark.skipif(lab.why_not() is not None, reason=f"{lab.why_not()}"),
]

# Who looks for an address asks again after a second, and forgets what was to go there if nobody has answered three
# times.
PATIENCE_SECONDS, TRIES = 1.5, 5


@pytest.fixture(scope="module")
def hosts():
    """Two hosts of one subnet, and one of another."""
    with lab.Lab(4, num_subnets=2) as opened:
        yield [opened.hosts[0], opened.hosts[2], opened.hosts[1]]


def on(host, function, *arguments):
    """Runs a function in a thread that sees the network of a host."""

    def there():
        lab.enter(host.pid)
        return function(*arguments)

    with concurrent.futures.ThreadPoolExecutor(1) as threads:
        return threads.submit(there).result()


def open_socket(kind, family=socket.AF_INET):
    opened = socket.socket(family, kind)
    opened.settimeout(PATIENCE_SECONDS)
    return opened


def arrives(sender, receiver, num_bytes=10, *, ipv6=False):
    """Says whether a packet comes from one host to the other."""
    family = socket.AF_INET6 if ipv6 else socket.AF_INET
    with (
        on(receiver, open_socket, socket.SOCK_DGRAM, family) as end,
        on(sender, open_socket, socket.SOCK_DGRAM, family) as start,
    ):
        end.bind((receiver.address6 if ipv6 else receiver.address, 0))
        end.settimeout(PATIENCE_SECONDS / TRIES)
        for _ in range(TRIES):
            # What is longer than a packet is not to be cut in two.
            start.sendto(b"x" * num_bytes, end.getsockname()[:2])
            with contextlib.suppress(TimeoutError):
                return len(end.recv(65_536)) == num_bytes
        return False


def answer(client, server, port):
    """Says what a connection to a port of a host, at which something listens, leads to."""
    with (
        on(server, open_socket, socket.SOCK_STREAM) as listening,
        on(client, open_socket, socket.SOCK_STREAM) as tries,
    ):
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listening.bind((server.address, port))
        listening.listen()
        try:
            tries.connect((server.address, port))
        except OSError as error:
            return type(error)
        return None


@pytest.mark.parametrize("ipv6", [False, True])
def test_all_reach_all_also_over_the_router(hosts, ipv6):
    pairs = [(one, other) for one in hosts for other in hosts if one is not other]
    assert all(arrives(one, other, ipv6=ipv6) for one, other in pairs)
    near, far = hosts[1], hosts[2]
    assert (
        near.address.rpartition(".")[0]
        == hosts[0].address.rpartition(".")[0]
        != far.address.rpartition(".")[0]
    )


def test_names_are_known_on_all_hosts():
    names = ["train-worker-0.train", "train-worker-1.train"]
    with lab.Lab(names) as opened:
        for host in opened.hosts:
            told = subprocess.run(host.command(["hostname"]), capture_output=True, text=True, check=True)
            assert told.stdout.strip() == host.name
            for other in opened.hosts:
                command = host.command(["getent", "ahostsv4", other.name])
                assert (
                    other.address
                    in subprocess.run(command, capture_output=True, text=True, check=True).stdout
                )


def test_a_link_goes_down_and_comes_up(hosts):
    one, other, _ = hosts
    one.unplug()
    assert not arrives(one, other) and not arrives(other, one)
    one.plug()
    assert arrives(one, other) and arrives(other, one)


@pytest.mark.parametrize(("direction", "comes_in", "goes_out"), [("in", False, True), ("out", True, False)])
def test_a_cut_of_one_way_leaves_the_other(hosts, direction, comes_in, goes_out):
    one, other, far = hosts
    one.cut(direction)
    assert [arrives(other, one), arrives(one, other)] == [comes_in, goes_out]
    assert [arrives(far, one, ipv6=True), arrives(one, far, ipv6=True)] == [comes_in, goes_out]
    one.heal()
    assert arrives(other, one) and arrives(one, other)


def test_a_cut_between_two_leaves_the_third(hosts):
    one, other, far = hosts
    one.cut("in", other)
    assert [arrives(other, one), arrives(far, one)] == [False, True]
    assert [arrives(other, one, ipv6=True), arrives(far, one, ipv6=True)] == [False, True]
    one.heal()


@pytest.mark.parametrize(("refuse", "expected"), [(False, TimeoutError), (True, ConnectionRefusedError)])
def test_a_blocked_port_is_silent_or_refuses_and_others_are_open(hosts, refuse, expected):
    client, server, _ = hosts
    server.block(4000, refuse=refuse)
    assert [answer(client, server, port) for port in (4000, 4001)] == [expected, None]
    server.heal()
    assert answer(client, server, 4000) is None


def test_large_packets_are_lost_on_the_way(hosts):
    one, other, _ = hosts
    other.shrink_packets(1280, tell=False)
    # 28 bytes of a packet are its head.
    assert [arrives(one, other, size) for size in (1252, 1253)] == [True, False]
    assert arrives(other, one, 1400)
    other.heal()
    assert arrives(one, other, 1400)


def test_traffic_of_a_limited_host_passes_through_the_rate_limiter(hosts):
    one, other, _ = hosts
    one.limit(20)
    with (
        on(other, open_socket, socket.SOCK_STREAM) as listening,
        on(one, open_socket, socket.SOCK_STREAM) as sends,
    ):
        listening.bind((other.address, 0))
        listening.listen()
        sends.settimeout(10.0)
        sends.connect(listening.getsockname())
        receives, _ = listening.accept()
        with receives, concurrent.futures.ThreadPoolExecutor(1) as threads:
            threads.submit(sends.sendall, bytes(500_000))
            left = 500_000
            while left:
                left -= len(receives.recv(65_536))
    shown = subprocess.check_output(one.command(["tc", "-s", "qdisc", "show", "dev", "eth0"]), text=True)
    assert "qdisc tbf" in shown and "rate 20Mbit" in shown
    assert int(re.search(r"Sent (\d+) bytes", shown)[1]) >= 500_000
    one.run("tc", "qdisc", "del", "dev", "eth0", "root")


def test_nothing_is_left_when_its_process_is_killed():
    program = """
import os, sys
from tfdist_ext.testing import lab
hosts = lab.Lab(2).hosts
print(*[host.pid for host in hosts], flush=True)
sys.stdin.read()
"""
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        pids = [int(pid) for pid in process.stdout.readline().split()]
        assert len(pids) == 2 and all(is_running(pid) for pid in pids)
        os.kill(process.pid, signal.SIGKILL)
    deadline = time.monotonic() + 10.0
    while any(is_running(pid) for pid in pids):
        assert time.monotonic() < deadline, "hosts are left"
        time.sleep(0.01)


def is_running(pid):
    """Says whether a process is there, and more than an entry that nobody has read."""
    try:
        return pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


@pytest.mark.parametrize(
    ("hosts", "subnets", "name"), [(0, 1, "hosts"), ([], 1, "hosts"), (1, 0, "num_subnets")]
)
def test_numbers_that_cannot_be(hosts, subnets, name):
    with pytest.raises(ValueError, match=f"Argument `{name}` must be 1 to 250; received 0"):
        lab.Lab(hosts, num_subnets=subnets)
