"""Groups that connect through a hub and on demand, over real sockets."""

import resource
import subprocess
import sys
import threading

import numpy as np
import pytest

from tests.collectives.groups import (
    DEADLINE_SECONDS,
    connected,
    each,
    free_addresses,
    names,
    starts_without_deadline,
    time_out,
    wait_until,
)
from tfdist_ext import errors
from tfdist_ext._src.collectives.future import StreamAbandoned
from tfdist_ext._src.collectives.transport import addresses, routes
from tfdist_ext.collectives import ProcessGroup

pytestmark = [pytest.mark.quick, pytest.mark.processes]
SIZE = 9


def links(group):
    return list(group._mesh._routes.links)


def test_only_the_hub_is_connected_before_the_first_collective():
    with connected(SIZE) as groups:
        assert [links(group) for group in groups] == [list(range(1, SIZE))] + [[0]] * (SIZE - 1)


def test_every_task_names_the_one_that_did_not_start():
    places = free_addresses(SIZE)
    failed = threading.Barrier(SIZE - 1, timeout=DEADLINE_SECONDS)

    def connect(rank):
        if rank is None:
            wait_until(
                lambda: [one.handshake.missing for one in list(formations.values())] == [[8]] * (SIZE - 1)
            )
            expired.update(range(1, SIZE - 1))
            # The hub times out last, or the others would miss it instead.
            failed.wait()
            return expired.add(0)
        try:
            return ProcessGroup.connect(places, rank, task_names=names(SIZE))
        finally:
            if rank:
                failed.wait()

    with starts_without_deadline() as (formations, expired):
        *results, controller = each([*range(SIZE - 1), None], connect)
    assert controller is None
    for error in results:
        assert isinstance(error, errors.StartupTimeoutError)
        assert error.missing[0] == f"worker:8 at {places[8]}"


def test_every_task_learns_that_one_has_other_settings():
    places = free_addresses(SIZE)

    def connect(rank):
        # The others must be there to be told.
        if rank == 5:
            wait_until(lambda: 0 in formations and formations[0].handshake.missing == [5])
        return ProcessGroup.connect(places, rank, task_names=names(SIZE), ring_chunk_bytes=512 + (rank == 5))

    with starts_without_deadline() as (formations, _):
        results = each(range(SIZE), connect)
    for error in results:
        assert isinstance(error, errors.ConfigurationMismatchError)
        assert "ring_chunk_bytes" in str(error) and "worker:5" in str(error)


@pytest.mark.parametrize("absent", [0, 1, 6])
def test_a_timeout_names_the_absent_task_everywhere(absent):
    with connected(SIZE) as groups:
        for error in time_out(groups, lambda group: group.submit_barrier("late"), absent):
            assert isinstance(error, errors.CollectiveTimeoutError)
            assert f"worker:{absent} did not join" in str(error)


@pytest.mark.parametrize("leaver", [0, 6])
@pytest.mark.parametrize("is_warm", [False, True])
def test_a_task_that_has_left_is_named_by_all_that_need_it(leaver, is_warm):
    with connected(SIZE) as groups:
        if is_warm:
            each(groups, lambda group: group.barrier("warm"))
        groups[leaver].close()
        others = [group for group in groups if group.rank != leaver]
        wait_until(lambda: all(group.departed_tasks == [f"worker:{leaver}"] for group in others))
        assert [group.last_failure for group in others] == [None] * (SIZE - 1)
        for error in each(others, lambda group: group.barrier("more")):
            assert isinstance(error, errors.PeerLostError)
            assert f"worker:{leaver} left the group" in str(error)


@pytest.mark.parametrize(
    "secret", [None, pytest.param("a secret of sufficient length", marks=pytest.mark.full)]
)
def test_tasks_may_leave_as_soon_as_they_have_their_result(secret):
    def work(group):
        value = group.broadcast(np.full(100_000, group.rank), root=3, name="weights")
        total = group.all_reduce(value.astype(np.float64) + np.zeros((2, 1)), name="gradients")
        group.close()
        return set(total.flat), group.last_failure

    for _ in range(3):
        with connected(SIZE, secret=secret) as groups:
            assert each(groups, work) == [({3.0 * SIZE}, None)] * SIZE


def test_abandoning_reaches_tasks_without_a_connection():
    with connected(SIZE) as groups:
        futures = [group.submit_barrier("wait", "input") for group in groups[:-1]]
        groups[-1].abandon("input")
        for future in futures:
            with pytest.raises(StreamAbandoned, match="worker:8"):
                future.result(DEADLINE_SECONDS)
        assert each(groups, lambda group: group.all_reduce(1, name="other")) == [SIZE] * SIZE


def test_a_blocked_connection_fails_the_collective_everywhere(monkeypatch):
    (unused,) = free_addresses(1)
    create = routes.LinkTable

    def misdirected(engine, places, rank, *args, **kwargs):
        places = [
            addresses.Address.parse(unused) if (rank, i) == (4, 3) else one for i, one in enumerate(places)
        ]
        return create(engine, places, rank, *args, **kwargs)

    monkeypatch.setattr(routes, "LinkTable", misdirected)
    with connected(SIZE) as groups:

        def work(group):
            if group is not None:
                return group.barrier("first"), group.barrier("second")
            since = groups[4]._mesh._routes.connecting_since
            wait_until(lambda: 3 in since)
            since[3] -= DEADLINE_SECONDS

        for error in each([*groups, None], work)[:-1]:
            assert isinstance(error, errors.PeerLostError)
            assert "worker:4 could not connect" in str(error) and "firewall" in str(error)


@pytest.mark.parametrize("size", [3, SIZE])
@pytest.mark.parametrize("length", [1, 1000])
def test_a_flag_reaches_every_task_with_the_same_all_reduce(size, length):
    def work(group):
        counts = []
        for step in range(3):
            group.step_flag.set("test", step == 1 and group.rank == 2)
            group.all_reduce(np.ones(length), name="gradients")
            group.all_reduce(np.ones(length), name="metrics", stream="other")
            counts.append(group.step_flag.counts())
        return counts

    with connected(size, direct_threshold_bytes=512) as groups:
        assert each(groups, work) == [[(1, 0), (2, 1), (3, 1)]] * size


_HUB_ALONE = """
import resource, socket, sys
from tfdist_ext import errors
from tfdist_ext.collectives import ProcessGroup

resource.setrlimit(resource.RLIMIT_NOFILE, (256, int(sys.argv[1])))
own, unused = sys.argv[2:]
places = [own] + [unused.replace("0.0.1:", f"0.{1 + i // 200}.{1 + i % 200}:") for i in range(383)]
try:
    ProcessGroup.connect(places, 0, task_names=[f"worker:{i}" for i in range(384)], start_timeout_seconds=0.2)
except errors.TfdistError as error:
    print(type(error).__name__, error)
"""


@pytest.mark.parametrize(
    ("hard", "texts"),
    [
        (4096, ["StartupTimeoutError", "and 375 more"]),
        (1024, ["ClusterSpecError", "limit is 1024", "ulimit -n"]),
    ],
)
def test_the_limit_of_open_files_is_raised_or_reported(hard, texts):
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[1] >= hard
    command = [sys.executable, "-c", _HUB_ALONE, str(hard), *free_addresses(2)]
    output = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
    assert all(text in output for text in texts), output
