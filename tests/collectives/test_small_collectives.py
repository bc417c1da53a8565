"""What a small collective costs within a host, and how callers share the work of the engine thread."""

import collections
import contextlib
import random
import signal
import sys
import threading
from unittest import mock

import numpy as np
import pytest

from tests.collectives.groups import DEADLINE_SECONDS, connected, each, wait_until
from tfdist_ext import errors
from tfdist_ext._src.collectives.message import Message
from tfdist_ext._src.collectives.outbox import Budget, Outbox
from tfdist_ext._src.collectives.transport import engine, links, packets

pytestmark = [
    pytest.mark.quick,
    pytest.mark.skipif(sys.platform != "linux", reason="Packets need abstract Unix sockets."),
]

OPERATIONS = {
    "all_reduce": lambda group: group.all_reduce(np.ones(128, np.float32), name="x"),
    "400 kB": lambda group: group.submit_all_reduce(np.ones(100_000, np.float32), name="x").result(),
    "all_gather": lambda group: group.all_gather(np.ones(3), name="x"),
    "all_gather_bytes": lambda group: group.all_gather_bytes(b"abc", name="x"),
    "broadcast": lambda group: group.broadcast(np.ones(3), name="x"),
    "barrier": lambda group: group.barrier("x"),
}


@pytest.fixture
def pair(monkeypatch):
    """Two tasks whose waiting callers never leave the inbox to the engine thread."""
    monkeypatch.setattr(engine, "_RECEIVE_SECONDS", 2 * DEADLINE_SECONDS)
    with connected(2, secret="correct horse battery") as groups:
        # `connect` can return a moment before callers may read the inbox.
        wait_until(lambda: all(group._mesh._engine._inbox for group in groups))
        yield groups


@contextlib.contextmanager
def without_engine_threads(groups):
    """Holds the engine threads in their polls."""
    held, released = threading.Semaphore(0), threading.Event()

    def hold(milliseconds):
        held.release()
        released.wait(2 * DEADLINE_SECONDS)
        return []

    with contextlib.ExitStack() as stack:
        stack.callback(released.set)
        for group in groups:
            one = group._mesh._engine
            one.call(lambda one=one: stack.enter_context(mock.patch.object(one._poller, "poll", hold)))
            assert held.acquire(timeout=DEADLINE_SECONDS)
        yield


def has_reader(group):
    return group._mesh._engine._awaited is not None


@pytest.mark.parametrize("operation", OPERATIONS.values(), ids=OPERATIONS)
def test_an_operation_takes_one_packet_few_calls_and_no_other_thread(pair, operation):
    def count(group):
        calls = collections.Counter()

        def note(frame, event, argument):
            if "tfdist_ext" in frame.f_globals.get("__name__", "") and event in ("call", "c_call"):
                calls["python" if event == "call" else argument.__name__] += 1

        sys.setprofile(note)
        try:
            operation(group)
        finally:
            sys.setprofile(None)
        return calls

    with without_engine_threads(pair), mock.patch.object(links.Link, "send") as queued:
        each(pair, operation)
        for calls in each(pair, count):
            assert calls["sendmsg"] == calls["recv_into"] == 1
            assert calls["python"] <= 110
        assert not queued.called


def test_the_engine_thread_finishes_what_no_caller_waits_for(pair):
    with without_engine_threads(pair):
        future = pair[0].submit_barrier("x")
        with pytest.raises(errors.CollectiveTimeoutError):
            future.result(0.001)
        assert pair[0]._mesh._engine._inbox._wakes_engine
    pair[1].barrier("x")
    wait_until(future.done)


def test_a_receiving_caller_learns_of_a_failure_from_the_engine_thread(pair):
    def leave():
        wait_until(lambda: has_reader(pair[0]))
        pair[1].close()

    error, _ = each([lambda: pair[0].barrier("x"), leave], lambda work: work())
    assert isinstance(error, errors.PeerLostError)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGUSR2])
@pytest.mark.parametrize("method", ["_send", "receive"])
def test_a_signal_handler_that_raises_leaves_the_group_usable(pair, number, method):
    original = getattr(pair[0]._table, method)

    def interrupted(*arguments):
        signal.raise_signal(number)
        original(*arguments)

    before = signal.signal(number, signal.default_int_handler)
    try:
        with without_engine_threads(pair):
            other = pair[1].submit_all_reduce(np.ones(1), name="first")
            with mock.patch.object(pair[0]._table, method, interrupted), pytest.raises(KeyboardInterrupt):
                pair[0].all_reduce(np.ones(1), name="first")
    finally:
        assert signal.signal(number, before) is signal.default_int_handler
    assert other.result(DEADLINE_SECONDS) == [2]
    assert each(pair, lambda group: group.all_reduce(2, name="second")) == [4, 4]
    assert pair[0].step_flag.counts() == (2, 0)


def test_a_collective_does_not_overtake_a_notice(pair):
    pair[0].post_notice("key", b"value")
    each(pair, OPERATIONS["barrier"])
    assert pair[1].take_notice("key", 0) == b"value"


def test_messages_that_overflow_the_socket_are_copied_and_queued(pair):
    def submit(group):
        return [group.submit_all_reduce(np.full(50_000, float(i)), name="x") for i in range(20)]

    with without_engine_threads(pair):
        futures = [submit(group) for group in pair]
        assert pair[0]._mesh._routes.num_bulk_sent(1)
    for own in futures:
        assert all((future.result(DEADLINE_SECONDS) == 2 * i).all() for i, future in enumerate(own))


def test_a_message_that_is_held_back_keeps_its_values():
    outbox, values = Outbox(Budget(0)), np.ones(1)
    outbox.offer([Message(1, values, volatile=True)])
    values += 1
    assert outbox.peer_joined(1)[0].payload == [1]


@pytest.mark.parametrize("threshold", [0, 1024])
def test_the_numpy_error_settings_of_a_caller_do_not_apply(threshold):
    def mean(group):
        values = np.full(4, 5e-324 * group.rank)
        with np.errstate(all="raise"):
            return group.all_reduce(values, name="x", reduction="mean").tolist()

    with connected(2, direct_threshold_bytes=threshold) as groups:
        assert each(groups, mean) == [[0.0] * 4] * 2


def test_several_threads_mix_blocking_and_overlapped_operations(monkeypatch):
    def work(task):
        group, stream = task
        lengths, waits, futures = random.Random(stream), random.Random(group.rank), {}
        for i in range(40):
            values = np.full(lengths.choice([1, 1, 100, 10_000, 140_000]), float(i + group.rank))
            if waits.random() < 0.5:
                assert (group.all_reduce(values, name="x", stream=stream) == 3 * i + 3).all()
            else:
                futures[i] = group.submit_all_reduce(values, name="x", stream=stream)
        return all((future.result() == 3 * i + 3).all() for i, future in futures.items())

    monkeypatch.setattr(packets, "_PACKETS_PER_KEY", 7)
    with connected(3) as groups:
        assert each([(group, stream) for group in groups for stream in "abc"], work) == [True] * 9
