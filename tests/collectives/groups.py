"""Groups whose tasks are threads of one process, for tests."""

from __future__ import annotations

import concurrent.futures
import contextlib
import threading
import time
import types
from unittest import mock

from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.collectives.transport.formation import Formation
from tfdist_ext.collectives import ProcessGroup

DEADLINE_SECONDS = 120.0


def free_addresses(count):
    """Returns loopback addresses whose ports neither the kernel nor another test hands out."""
    reserved = ReservedPorts(count)
    reserved.release()
    return [f"127.0.0.1:{port}" for port in reserved.ports]


def names(count):
    """Task names by rank."""
    return [f"worker:{rank}" for rank in range(count)]


def wait_until(condition):
    """Returns once `condition()` is true."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def each(groups, function):
    """Runs `function(group)` for all groups at once; returns results or exceptions by rank."""
    with concurrent.futures.ThreadPoolExecutor(len(groups)) as pool:
        futures = [pool.submit(function, group) for group in groups]
        concurrent.futures.wait(futures, DEADLINE_SECONDS)
        return [future.exception(0) or future.result(0) for future in futures]


@contextlib.contextmanager
def connected(count, *, per_rank=None, **options):
    """Connects groups; closes all at once, since each waits for the others to take its goodbye."""
    addresses = free_addresses(count)
    options.setdefault("start_timeout_seconds", DEADLINE_SECONDS)
    options.setdefault("peer_timeout_seconds", DEADLINE_SECONDS)

    def connect(rank):
        extra = per_rank(rank) if per_rank else {}
        return ProcessGroup.connect(addresses, rank, task_names=names(count), **{**options, **extra})

    groups = each(range(count), connect)
    failures = [group for group in groups if isinstance(group, Exception)]
    try:
        if failures:
            raise failures[0]
        yield groups
    finally:
        each([group for group in groups if isinstance(group, ProcessGroup)], lambda group: group.close())


@contextlib.contextmanager
def starts_without_deadline():
    """Yields the `Formation` of each task that starts, by rank, and the set of ranks that time out now."""
    formations, expired, wait = {}, set(), Formation.wait

    def wait_until_expired(formation, timeout_seconds, notice_seconds):
        formations[formation._rank] = formation
        wait_until(lambda: formation.is_over.is_set() or formation._rank in expired)
        return wait(formation, 0.0, notice_seconds)

    with mock.patch.object(Formation, "wait", wait_until_expired):
        yield formations, expired


def time_out(groups, submit, absent, finishing=()):
    """Enters a collective without one rank, and lets it time out once the others have answered each other.

    Returns the result or the error of each of the other ranks. Those in `finishing` do not need the absent one, so
    the clock also waits for their results.
    """
    others, timeout_seconds = [group for group in groups if group.rank != absent], groups[0]._timeout_seconds
    clock = types.SimpleNamespace(monotonic=lambda: 0.0)

    def has_all_answers(operation):
        if operation._witness not in (None, absent):
            return operation.deadline > timeout_seconds
        if operation._witness == absent:
            return True
        return operation.asked and operation.missing - operation.outbox.joined <= {absent}

    def is_settled(group):
        answers, done = [], threading.Event()

        def look():
            for stream in group._table._streams.values():
                answers.extend(map(has_all_answers, stream.pending.values()))
            done.set()

        group._mesh.call(look)
        assert done.wait(DEADLINE_SECONDS)
        return all(answers)

    with (
        mock.patch("tfdist_ext._src.collectives.operation.time", clock),
        mock.patch("tfdist_ext._src.collectives.streams.time", clock),
    ):
        futures = [submit(group) for group in others]
        for group, future in zip(others, futures, strict=True):
            if group.rank in finishing:
                future.result(DEADLINE_SECONDS)
        clock.monotonic = lambda: timeout_seconds / 2
        wait_until(lambda: all(map(is_settled, others)))
        clock.monotonic = lambda: timeout_seconds
        return each(futures, lambda future: future.result(DEADLINE_SECONDS))
