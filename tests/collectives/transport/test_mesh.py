"""Start-up and authentication over real sockets."""

import itertools
import logging
import os
import socket
import subprocess
import sys
import threading
import time
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import zmq
import zmq.utils.monitor

from tests.collectives.groups import (
    DEADLINE_SECONDS,
    connected,
    each,
    free_addresses,
    names,
    starts_without_deadline,
    wait_until,
)
from tfdist_ext import errors
from tfdist_ext._src.collectives.transport import framing, link_table
from tfdist_ext._src.collectives.transport.arrivals import Arrivals
from tfdist_ext._src.collectives.transport.bulk import BulkLinks
from tfdist_ext._src.collectives.transport.handshake import Handshake, Identity
from tfdist_ext._src.collectives.transport.links import BulkLink
from tfdist_ext._src.collectives.transport.mesh import Mesh, _State
from tfdist_ext.collectives import ProcessGroup

pytestmark = pytest.mark.processes


def connect(addresses, rank, **options):
    return ProcessGroup.connect(addresses, rank, task_names=names(len(addresses)), **options)


def test_missing_task_is_announced_and_then_an_error(caplog, monkeypatch):
    # The clock is read once at the start, then before and after each wait.
    clock = mock.Mock(wraps=time)
    clock.monotonic.side_effect = itertools.chain([0.0, 0.1, 0.1, 0.4, 0.4], itertools.count(1.0))
    monkeypatch.setattr("tfdist_ext._src.collectives.transport.formation.time", clock)
    addresses = free_addresses(2)
    with caplog.at_level(logging.WARNING), pytest.raises(errors.StartupTimeoutError) as caught:
        connect(addresses, 0, first_notice_seconds=0.1, start_timeout_seconds=0.4)
    assert caught.value.missing == (f"worker:1 at {addresses[1]}",)
    assert "wrong cluster secret" in str(caught.value) and caught.value.waited_seconds == 0.4
    assert f"for worker:1 at {addresses[1]}" in caplog.text


def test_address_in_use_is_named_with_a_fix():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(
            errors.ClusterSpecError, match=f"worker:0 cannot listen on {address}.*already in use.*ss -ltnp"
        ):
            connect([address, "127.0.0.1:1"], 0)


def test_links_beyond_loopback_are_refused_without_a_secret():
    with pytest.raises(errors.AuthenticationError, match="192.0.2.1:80.*`cluster_secret`.*`insecure=True`"):
        connect(["192.0.2.1:80", "192.0.2.2:80"], 0)


def test_an_address_that_is_not_local_listens_on_all_interfaces():
    own, other = free_addresses(2)
    port = own.rpartition(":")[2]
    # Task 0 advertises an address of no interface here. Task 1 reaches it at a second loopback address.
    views = [[f"192.0.2.1:{port}", other], [f"127.0.0.2:{port}", other]]
    groups = each(range(2), lambda rank: connect(views[rank], rank, insecure=True))
    assert each(groups, lambda group: group.all_reduce(1, name="sum")) == [2, 2]
    each(groups, lambda group: group.close())


@pytest.mark.parametrize("size", [2, 3])
def test_secret_turns_on_curve_on_loopback_too(size):
    with connected(
        size, secret="correct horse battery", direct_threshold_bytes=0, ring_chunk_bytes=1 << 17
    ) as groups:
        for result in each(groups, lambda group: group.all_reduce(np.full(300_000, 1.0), name="sum")):
            np.testing.assert_array_equal(result, np.full(300_000, float(size)))


@pytest.mark.parametrize("secret", [None, "the wrong one, and long"])
def test_a_task_without_the_right_secret_is_kept_out_and_disturbs_nobody(secret, monkeypatch):
    # The handshake of the security mechanism is observed, so the task is known to have been rejected.
    failures = (
        zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
        | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
        | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    )
    monitors, open_listener = [], link_table.open_listener

    def open_monitored(context, address, name, *arguments):
        listener = open_listener(context, address, name, *arguments)
        if name == "worker:0":
            monitors.append(listener.get_monitor_socket(failures))
        return listener

    def work(role):
        if role == "impostor":
            return connect([addresses[0], addresses[2]], 1, secret=secret)
        if role == "worker:1":
            wait_until(lambda: len(formations) == 2)
            assert monitors[0].poll(1000 * DEADLINE_SECONDS)
            assert formations[0].handshake.incarnation(1) is None
            expired.add(1)
            assert gave_up.wait(DEADLINE_SECONDS)
            expired.clear()
        group = connect(addresses[:2], names(2).index(role), secret="the right one, and long")
        total = group.all_reduce(1, name="sum")
        group.close()
        return total

    def work_and_report(role):
        try:
            return work(role)
        finally:
            gave_up.set()

    monkeypatch.setattr(link_table, "open_listener", open_monitored)
    addresses, gave_up = free_addresses(3), threading.Event()
    with starts_without_deadline() as (formations, expired):
        *totals, error = each([*names(2), "impostor"], work_and_report)
    assert totals == [2, 2]
    assert isinstance(
        error, errors.StartupTimeoutError
    ) and "wrong cluster secret also causes this timeout" in str(error)


def test_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("This machine has no IPv6 loopback.")
    addresses = [address.replace("127.0.0.1", "[::1]") for address in free_addresses(2)]
    groups = each(range(2), lambda rank: connect(addresses, rank))
    assert each(groups, lambda group: group.all_reduce(np.ones(1), name="sum")[0]) == [2.0, 2.0]
    each(groups, lambda group: group.close())


@pytest.mark.parametrize("insecure", [False, True])
def test_by_default_loopback_admits_no_client_without_the_key(insecure):
    with (
        connected(2, insecure=insecure) as groups,
        zmq.Context() as context,
        context.socket(zmq.PUSH) as client,
    ):
        ends = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        with client.get_monitor_socket(ends) as events:
            client.connect(f"tcp://{groups[0]._mesh._addresses[0]}")
            assert events.poll(DEADLINE_SECONDS * 1000)
            event = zmq.utils.monitor.recv_monitor_message(events)["event"]
            client.disable_monitor()
    assert (event == zmq.EVENT_HANDSHAKE_SUCCEEDED) == insecure


def test_garbage_is_ignored():
    addresses = free_addresses(2)
    groups = each(range(2), lambda rank: connect(addresses, rank, insecure=True))
    with zmq.Context() as context, context.socket(zmq.PUSH) as stranger:
        stranger.linger = 1000
        stranger.connect(f"tcp://{addresses[0]}")
        for head in (
            b"",
            b"x",
            os.urandom(40),
            framing.pack_head(framing.Kind.DATA, 1, 7, 0, b"body"),
            b"y" * 100_000,
        ):
            stranger.send_multipart([head, b"payload"])
            stranger.send(head)
            stranger.send_multipart([head] * 3)
        for kind in framing.Kind:
            for source in (0, 1, 2, 9):
                stranger.send_multipart([framing.pack_head(kind, source, 7, 1), b'{"rank": 1}'])
    assert each(groups, lambda group: group.all_reduce(np.ones(1), name="sum")[0]) == [2.0, 2.0]
    each(groups, lambda group: group.close())


def test_a_forked_child_does_not_say_goodbye():
    addresses = free_addresses(2)
    groups = each(range(2), lambda rank: connect(addresses, rank))
    child = os.fork()
    if child == 0:
        groups[0].close()
        os._exit(0)
    os.waitpid(child, 0)
    assert each(groups, lambda group: group.all_reduce(np.ones(1), name="sum")[0]) == [2.0, 2.0]
    each(groups, lambda group: group.close())


def test_a_group_can_be_formed_again_in_the_same_process():
    addresses = free_addresses(2)
    for _ in range(3):
        groups = each(range(2), lambda rank: connect(addresses, rank))
        each(groups, lambda group: group.barrier("b"))
        each(groups, lambda group: group.close())


def test_g10_the_last_act_of_a_task_arrives_though_it_leaves_at_once():
    # 64 MB in chunks, sent by a task that closes without waiting; the other enters only then.
    with connected(2, direct_threshold_bytes=0) as groups:
        large = np.arange(8_000_000, dtype="float64")
        groups[1].submit_all_gather(large, name="last")
        leaving = threading.Thread(target=groups[1].close)
        leaving.start()
        first, second = groups[0].all_gather(large[:1], name="last")
        leaving.join(DEADLINE_SECONDS)
        assert first.tolist() == [0.0] and np.array_equal(second, large) and not leaving.is_alive()


def test_g10_a_goodbye_that_overtakes_large_messages_is_heard_after_them():
    heard, sent = [], []
    mesh = Mesh.__new__(Mesh)  # Its bookkeeping alone: no sockets.
    mesh._last_words_of, mesh.arrivals, mesh._states = {}, Arrivals([1]), {1: _State.ALIVE}
    assert mesh.arrivals.is_next(1, 0, is_bulk=True)
    mesh._routes, mesh._relay = SimpleNamespace(send=lambda rank, kind: sent.append((rank, kind))), None
    mesh._handler = SimpleNamespace(
        peer_left=lambda rank, last_words: heard.append((rank, last_words["streams"]))
    )
    message = memoryview(framing.pack_json({"streams": {"step": 3}, "bulk": 2}))
    mesh._handle_control(1, framing.Kind.LEAVING, message)
    assert not heard and not sent  # One of two large messages is on its way.
    assert mesh.arrivals.is_next(1, 1, is_bulk=True)
    mesh._note_leaving_if_all_is_here(1)
    mesh._note_leaving_if_all_is_here(1)
    assert heard == [(1, {"step": 3})] and sent == [(1, framing.Kind.ACKNOWLEDGE_LEAVING)]
    assert mesh._states[1] is _State.LEFT


STRANGER = """
import os, sys, zmq, zmq.utils.monitor
os.setuid(int(sys.argv[2]))
socket = zmq.Context().socket(zmq.PUSH)
socket.linger = 1000
events = socket.get_monitor_socket(zmq.EVENT_DISCONNECTED | zmq.EVENT_HANDSHAKE_SUCCEEDED)
socket.connect(sys.argv[1])
event = zmq.utils.monitor.recv_monitor_message(events)["event"] if events.poll(100_000) else None
print({zmq.EVENT_HANDSHAKE_SUCCEEDED: "let in", zmq.EVENT_DISCONNECTED: "refused"}.get(event))
"""


@pytest.mark.parametrize("secret", [None, "correct horse battery"])
@pytest.mark.parametrize("is_other", [False, True])
def test_g9_local_sockets_are_for_the_user_of_the_job_alone(is_other, secret):
    # Only root can be somebody else; elsewhere the own user is let in once more.
    other = 65534 if is_other and os.getuid() == 0 else os.getuid()
    with connected(2, secret=secret) as groups:
        endpoint = groups[0]._mesh._routes.bulk.announcement["endpoint"]
        command = [sys.executable, "-c", STRANGER, endpoint, str(other)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_SECONDS)
        assert done.stdout.strip() == ("let in" if other == os.getuid() else "refused"), done.stderr
        assert each(groups, lambda group: group.all_reduce(np.ones(1), name="sum")[0]) == [2.0, 2.0]


def test_g9_large_messages_between_processes_of_a_host_are_not_encrypted(monkeypatch):
    # Encryption takes longer than the sum. What has no key could not be sent to a socket that asks for one.
    sent, original = [], BulkLink.send
    monkeypatch.setattr(
        BulkLink, "send", lambda self, head, p, **k: sent.append(p.nbytes) or original(self, head, p, **k)
    )
    with connected(2, secret="correct horse battery") as groups:
        for result in each(groups, lambda group: group.all_reduce(np.full(400_000, 1.0), name="sum")):
            np.testing.assert_array_equal(result, np.full(400_000, 2.0))
        for group in groups:
            mechanisms = [
                group._mesh._routes.links.listener.mechanism,
                group._mesh._routes.bulk_listener.mechanism,
            ]
            assert mechanisms == [zmq.CURVE, zmq.NULL]
    assert sum(sent) > 3_000_000


def test_g9_the_socket_for_large_messages_takes_nothing_else(caplog):
    with connected(2, secret="correct horse battery") as groups:
        mesh = groups[0]._mesh
        known = groups[1]._mesh._routes._identity.incarnation
        heads = [
            framing.pack_head(kind, 1, incarnation, 0)
            for kind in framing.Kind
            for incarnation in (known, 7)
            if (kind, incarnation) != (framing.Kind.BULK_DATA, known)
        ]
        with zmq.Context() as context, context.socket(zmq.PUSH) as stranger, caplog.at_level(logging.WARNING):
            stranger.linger = 1000
            stranger.connect(mesh._routes.bulk.announcement["endpoint"])
            for head in heads:
                stranger.send_multipart([head, b'{"rank": 1, "reason": "no reason"}'])
        assert each(groups, lambda group: group.all_reduce(np.ones(1), name="sum")[0]) == [2.0, 2.0]
        assert mesh._states == {1: _State.ALIVE} and mesh.arrivals.num_bulk(1) == 0
        with pytest.raises(framing.ProtocolViolation, match="BULK_DATA on the wrong socket"):
            head = framing.pack_head(framing.Kind.BULK_DATA, 1, known, 0)
            mesh._handle(memoryview(head), memoryview(b""), is_bulk=False)


def test_g9_what_cannot_share_a_local_socket_uses_the_other_way():
    bulk = BulkLinks()
    if "endpoint" not in bulk.announcement:
        pytest.skip("This system has no abstract sockets.")
    # Another user's processes may be in the same network, that of a container for instance.
    elsewhere = {**bulk.announcement, "host": bulk.announcement["host"] + "1"}
    for announcement in (elsewhere, {}, None, {**bulk.announcement, "endpoint": "tcp://192.0.2.1:1"}):
        bulk.open(1, announcement)
        assert not bulk.links
    assert str(os.geteuid()) in bulk.announcement["host"].split()


@pytest.mark.parametrize("secret", [None, "correct horse battery"])
@pytest.mark.parametrize("size", [2, 3])
def test_g9_large_messages_between_hosts_go_over_the_links_that_the_secret_protects(
    monkeypatch, size, secret
):
    hosts = itertools.count()
    monkeypatch.setattr(
        "tfdist_ext._src.collectives.transport.bulk._this_host", lambda: f"host {next(hosts)}"
    )
    with connected(size, secret=secret, ring_chunk_bytes=1 << 17) as groups:
        values = np.arange(200_000.0)
        for result in each(groups, lambda group: group.all_reduce(values, name="sum")):
            np.testing.assert_array_equal(result, values * size)
        for result in each(groups, lambda group: group.broadcast(values + group.rank, name="first")):
            np.testing.assert_array_equal(result, values)
        assert not any(group._mesh._routes.bulk.links for group in groups)


def test_g9_an_impostor_does_not_take_the_place_of_a_live_peer_while_the_group_forms():
    addresses = free_addresses(3)

    def work(rank):
        if rank == 2:
            assert spoken.wait(DEADLINE_SECONDS)
        group = ProcessGroup.connect(
            addresses, rank, task_names=names(3), start_timeout_seconds=DEADLINE_SECONDS, insecure=True
        )
        total = group.all_reduce(np.ones(1), name="sum")[0]
        group.close()
        return total

    def impersonate():
        # Workers 0 and 1 have met; the group waits for worker 2. The impostor knows all but their numbers.
        identity = Identity(group_name="replicas", rank=1, task_names=tuple(names(3)), incarnation=7)
        _, _, fields = Handshake(identity).link_up(0)[0]
        fields["agreed"].update({"settings.ring_chunk_bytes": 3, "settings.direct_threshold_bytes": 3})
        with zmq.Context() as context, context.socket(zmq.PUSH) as stranger:
            stranger.connect(f"tcp://{addresses[0]}")
            assert met.wait(DEADLINE_SECONDS)
            head = framing.pack_head(framing.Kind.HELLO, 1, 7, 0)
            stranger.send_multipart([head, framing.pack_json(fields)])
            assert kept_aside.wait(DEADLINE_SECONDS)
        spoken.set()

    met, kept_aside, spoken = threading.Event(), threading.Event(), threading.Event()
    taken, kept = Handshake.receive_acknowledgement, Handshake.receive_hello

    def note_acknowledgement(self, rank, fields):
        taken(self, rank, fields)
        if self._identity.rank == 0 and self._peers[1].acknowledged:
            met.set()

    def note_hello(self, rank, incarnation, fields):
        outgoing = kept(self, rank, incarnation, fields)
        if incarnation == 7:
            kept_aside.set()
        return outgoing

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Handshake, "receive_acknowledgement", note_acknowledgement)
        patch.setattr(Handshake, "receive_hello", note_hello)
        found = each([0, 1, 2, None], lambda rank: impersonate() if rank is None else work(rank))
    assert found == [3.0, 3.0, 3.0, None]
