"""When a silent peer is reported, awaited and lost."""

import socket
import sys
import time

import pytest

from tfdist_ext._src.collectives.transport import silence

pytestmark = pytest.mark.quick
PEERS = ["worker:0 at one:2222", "worker:1 at two:2222", "worker:2 at three:2222"]
needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="Reads Linux's TCP_INFO.")


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


class Network:
    """Drives the `Silences` of worker:0 second by second, and stands in for its probes."""

    def __init__(self):
        self.now, self.warnings, self.probe_failure, self.num_open = 0.0, [], "its host is unreachable", 0
        self.silences = silence.Silences("worker:0", PEERS, 60.0, self.warnings.append, self._probe)
        self._answered_at = {1: 0.0, 2: 0.0}
        self.run(1)

    def _probe(self, address):
        self.num_open += 1
        return self

    def failure(self):
        return self.probe_failure

    def close(self):
        self.num_open -= 1

    def run(self, seconds, silent=()):
        """Returns the first peers that are lost within this time."""
        for _ in range(seconds):
            self.now += 1
            self._answered_at |= {rank: self.now for rank in (1, 2) if rank not in silent}
            ages = {rank: self.now - at for rank, at in self._answered_at.items()}
            readings = {rank: silence.Reading(age, age, ("::1", 1)) for rank, age in ages.items()}
            if lost := self.silences.check(readings, self.now):
                return lost
        return {}


def test_a_silent_peer_is_named_and_so_is_its_return():
    network = Network()
    assert not network.run(4, silent=[1]) and not network.warnings and not network.silences.interrupted
    assert not network.run(36, silent=[1]) and network.silences.unreachable == {1}
    assert not network.run(1) and not network.silences.unreachable
    waits = "and waits up to 60 s (TFDIST_EXT_PEER_TIMEOUT_SECONDS)."
    assert network.warnings == [
        f"worker:0 has had no response from worker:1 at two:2222 for 5 s, {waits}",
        f"worker:0 has had no response from worker:1 at two:2222 for 35 s, {waits}",
        "worker:1 at two:2222 is back after 40 s.",
    ]
    # Its other connections can take as long again.
    assert not network.run(39) and network.silences.interrupted == (1,)
    assert not network.run(1) and not network.silences.interrupted


@pytest.mark.parametrize("cause", ["its host is unreachable", "its process is frozen"])
def test_peers_are_lost_after_the_timeout_and_one_probe(cause):
    network = Network()
    network.probe_failure = cause
    assert not network.run(63, silent=[1, 2])
    reason = f"it has not responded for 64 s: {cause}. To wait longer, set TFDIST_EXT_PEER_TIMEOUT_SECONDS"
    assert network.run(1, silent=[1, 2]) == {1: reason, 2: reason}
    assert len(network.warnings) == 2 and f"{PEERS[1]}, {PEERS[2]}" in network.warnings[0]
    network.silences.close()
    assert network.num_open == 0


def test_an_old_connection_may_recover_while_new_ones_succeed():
    network = Network()
    assert not network.run(59, silent=[1])
    network.probe_failure = None
    assert not network.run(59, silent=[1]) and not network.run(1)
    assert network.warnings[-2] == f"worker:0 can reach {PEERS[1]} again, and waits for TCP to retransmit."
    assert network.warnings[-1] == "worker:1 at two:2222 is back after 118 s." and network.num_open == 0


def test_time_in_which_this_process_was_suspended_does_not_count():
    network = Network()
    network.now += 3600
    assert not network.run(2, silent=[1, 2]) and not network.run(1) and not network.warnings


@needs_linux
@pytest.mark.parametrize("timeout_seconds", [6, 60, 600])
@pytest.mark.parametrize("first_pause_seconds", [0.2, 0.236, 0.3, 0.39, 1.0])
def test_connections_outlast_the_retransmission_after_the_longest_outage(
    timeout_seconds, first_pause_seconds
):
    # RFC 6298, with Linux's limit of 120 s. The probe finds an outage over up to 4 s after the timeout.
    sent_at, pause = 0.0, first_pause_seconds
    while sent_at < timeout_seconds + 4:
        sent_at, pause = sent_at + pause, min(2 * pause, 120)
    assert sent_at < silence.connection_timeout_seconds(timeout_seconds)


def test_the_short_default_is_left_to_the_connections():
    assert not silence.is_monitored(5.0) and silence.connection_timeout_seconds(5.0) == 5.0


@needs_linux
def test_the_kernel_reports_the_silence_of_a_connection():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
    ):
        wait_until(lambda: silence.read(near.fileno()).silent_seconds >= 0.1)
        with server.accept()[0] as far:

            def is_reset():
                far.sendall(b"x")
                return silence.read(near.fileno()).silent_seconds < 0.1

            wait_until(is_reset)
            assert silence.read(near.fileno()).address == server.getsockname()
    assert silence.read(-1) is None


def test_a_probe_tells_a_frozen_process_from_one_that_greets():
    with socket.create_server(("127.0.0.1", 0)) as server:
        probe = silence.Probe(server.getsockname())
        wait_until(lambda: probe.failure() == "its process is frozen")
        with server.accept()[0] as connection:
            connection.sendall(b"\xff")
            wait_until(lambda: probe.failure() is None)
        probe.close()
