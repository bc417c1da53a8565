"""Authentication and encryption of packets."""

import contextlib
import os
import sys
from unittest import mock

import pytest

from tfdist_ext._src.collectives.transport import packets, records
from tfdist_ext._src.collectives.transport.handshake import Identity

pytestmark = [
    pytest.mark.quick,
    pytest.mark.skipif(sys.platform != "linux", reason="Packets need abstract Unix sockets."),
]
PAYLOAD = memoryview(b"gradient")


def identity(rank, incarnation=7):
    return Identity(group_name="group", rank=rank, task_names=("a", "b"), incarnation=incarnation)


@pytest.fixture
def receiver():
    created = packets.Packets(
        identity(0),
        allocate=records.allocate_new,
        incarnation_of=lambda rank: 7,
        on_message=mock.Mock(),
        on_failure=mock.Mock(),
    )
    created.start()
    yield created
    created.close()


def link_to(receiver, rank=1, incarnation=7, secret=None):
    name, secret = receiver.announcement["packets"], secret or receiver.announcement["secret"]
    return contextlib.closing(packets.PacketLink(identity(rank, incarnation), name, secret))


def received(receiver):
    receiver.inbox.drain()
    return [bytes(call.args[3]) for call in receiver._on_message.call_args_list]


def test_packets_outlive_their_sender_and_later_packets(receiver):
    payloads = [os.urandom(length) for length in (0, 65_535, 65_536, 300_000, 1)]
    with link_to(receiver) as link:
        for payload in payloads:
            receiver.inbox.drain()
            assert link.send(b"body", memoryview(payload))
    assert received(receiver) == payloads and not receiver._on_failure.called


@pytest.mark.parametrize("wrong", [{"secret": "wrong"}, {"incarnation": 8}, {"rank": 0}, {"rank": 2}])
def test_an_unknown_sender_is_ignored(receiver, wrong):
    with link_to(receiver, **wrong) as unknown, link_to(receiver) as link:
        assert unknown.send(b"", memoryview(b"other")) and link.send(b"", PAYLOAD)
    assert received(receiver) == [PAYLOAD] and not receiver._on_failure.called


def test_both_ends_reject_another_user(receiver):
    with link_to(receiver) as link, mock.patch("os.geteuid", return_value=os.geteuid() + 1):
        assert link.send(b"", PAYLOAD) and not received(receiver)
        assert receiver.connect(receiver.announcement) is None


@pytest.mark.parametrize("damage", ["replayed", "modified", "truncated"])
def test_packets_are_encrypted_and_damage_is_reported(receiver, damage):
    with link_to(receiver) as link:
        with mock.patch.object(link, "_socket") as recorder:
            assert link.send(b"the name", PAYLOAD) and link.send(b"the name", PAYLOAD)
        first, second = (b"".join(call.args[0]) for call in recorder.sendmsg.call_args_list)
        assert b"gradient" not in first and b"the name" not in first
        damaged = {
            "replayed": first,
            "modified": bytes([second[0] ^ 1]) + second[1:],
            "truncated": second[:5],
        }
        for packet in (first, damaged[damage], second):
            link._socket.send(packet)
    assert received(receiver) == [PAYLOAD]
    receiver._on_failure.assert_called_once_with(1, mock.ANY)
