"""Collectives on random layouts of hosts: their results, their traffic on each link, and the loss of a worker."""

import collections
import random
import threading

import ml_dtypes
import numpy as np
import pytest

from tests.collectives.groups import DEADLINE_SECONDS, connected, each
from tfdist_ext import errors
from tfdist_ext._src.collectives import algorithms, buckets
from tfdist_ext._src.collectives.hosts import Hosts
from tfdist_ext._src.collectives.subgroup import Subgroup
from tfdist_ext._src.collectives.transport import bulk
from tfdist_ext._src.collectives.transport.framing import ProtocolViolation

pytestmark = pytest.mark.quick
KINDS = ("all_reduce", "reduce_scatter", "gather_segments", "all_gather", "all_gather_bytes", "broadcast")
MB = 1 << 20


class Network:
    """Delivers messages in a seeded order, reading each payload as late as a real link may."""

    def __init__(self, hosts, machines, seed=0, lost=None):
        self.bytes, self.messages, self.num_sent = (collections.Counter() for _ in range(3))
        self._hosts, self._lost, self._queue = hosts, lost, []
        choose = random.Random(seed).randrange
        for rank, machine in enumerate(machines):
            self._post(rank, machine.start())
        while self._queue:
            source, message = self._queue.pop(choose(len(self._queue)))
            payload = memoryview(bytearray(message.payload))
            self._post(
                message.peer, machines[message.peer].receive(message._replace(peer=source, payload=payload))
            )

    def _post(self, source, messages):
        for message in messages:
            if self._lost == (source, self.num_sent[source]):
                return
            self.num_sent[source] += 1
            data = (
                message.payload
                if isinstance(message.payload, memoryview)
                else message.payload.view(np.uint8).data
            )
            self._queue.append((source, message._replace(payload=bytes(data) if message.volatile else data)))
            host = self._hosts.of_rank[source]
            if host != self._hosts.of_rank[message.peer]:
                self.bytes[host] += data.nbytes
                self.messages[host] += 1


def members(hosts, chunk_bytes=2 * MB):
    return [algorithms.for_group(rank, hosts, chunk_bytes, MB) for rank in range(len(hosts.of_rank))]


def layout(num_hosts, per_host):
    return Hosts.of(rank % num_hosts for rank in range(num_hosts * per_host))


def random_hosts(generator):
    most_hosts, most_members = [(2, 10), (5, 4), (9, 1), (20, 1), (20, 2)][generator.integers(5)]
    counts = generator.integers(1, most_members + 1, generator.integers(most_hosts // 2 + 1, most_hosts + 1))
    return Hosts.of(generator.permutation(np.arange(len(counts)).repeat(counts)).tolist())


def random_case(kind, seed):
    """Returns the hosts, a function that creates the machines, and one that checks the result of a rank."""
    generator = np.random.default_rng(seed)
    hosts = random_hosts(generator)
    size, length = len(hosts.of_rank), int(generator.choice([0, 1, 7, 60, 500, 1500]))
    dtype = np.dtype(generator.choice(["float16", "bfloat16", "float32", "float64", "int32", "int64"]))
    reduction = str(generator.choice(["sum", "rounded_sum", "mean"][: 2 if dtype.kind == "i" else 3]))
    inputs = (100 * generator.normal(size=(size, length))).astype(dtype)
    bounds = [0, *sorted(generator.integers(0, length + 1, size - 1).tolist()), length]
    arrays = [row[: generator.integers(length // 2 + 1) * 2].reshape(-1, 2) for row in inputs]
    root, group = int(generator.integers(size)), members(hosts, int(generator.choice([400, 2 * MB])))
    create = {
        "all_reduce": lambda rank: group[rank].all_reduce(inputs[rank].copy(), reduction),
        "reduce_scatter": lambda rank: group[rank].half(inputs[rank].copy(), bounds, reduction),
        "gather_segments": lambda rank: group[rank].half(inputs[rank].copy(), bounds, None),
        "all_gather": lambda rank: group[rank].all_gather(arrays[rank]),
        "all_gather_bytes": lambda rank: group[rank].all_gather_bytes(
            arrays[rank].view(np.uint8).reshape(-1)
        ),
        "broadcast": lambda rank: group[rank].broadcast(inputs[rank].copy(), root),
    }[kind]

    def check_sum(result, part):
        exact = inputs[:, part].astype(np.float64) / (size if reduction == "mean" else 1)
        tolerance = 0.0
        if dtype.kind != "i":
            # Each addition errs in the accumulator's precision, and each rounding in that of the values.
            tolerance = size * np.finfo(f"f{max(4, dtype.itemsize)}").eps * abs(exact).sum(0)
            rounded = abs(exact.sum(0)) + (reduction == "rounded_sum") * abs(exact).sum(0)
            tolerance += float(ml_dtypes.finfo(dtype).eps) / 2 * rounded
        assert result.dtype == dtype
        assert (abs(result[part].astype(np.float64) - exact.sum(0)) <= tolerance).all()
        return result[part].tobytes()

    def check(rank, result):
        """Returns the bits of the result."""
        if kind == "all_reduce":
            return check_sum(result, slice(None))
        if kind == "reduce_scatter":
            return check_sum(result, slice(bounds[rank], bounds[rank + 1]))
        if kind == "all_gather":
            assert [(a.shape, a.dtype) for a in result] == [(a.shape, a.dtype) for a in arrays]
            result = [array.tobytes() for array in result]
        if kind.startswith("all_gather"):
            assert result == [array.tobytes() for array in arrays]
            return result
        owners = np.arange(size).repeat(np.diff(bounds)) if kind == "gather_segments" else root
        assert result.tobytes() == inputs[owners, np.arange(length)].tobytes()
        return result.tobytes()

    return hosts, lambda: list(map(create, range(size))), check


@pytest.fixture
def small_thresholds(monkeypatch):
    """Lets a few kilobytes reach every algorithm."""
    for name, value in {
        "_MESSAGE_BYTES": 64,
        "_PIPELINE_BYTES": 128,
        "_STAR_BYTES": 96,
        "_RING_BYTES": 256,
    }.items():
        monkeypatch.setattr(algorithms, name, value)


@pytest.mark.usefixtures("small_thresholds")
@pytest.mark.parametrize(
    "seeds", [range(25), pytest.param(range(25, 400), marks=pytest.mark.full)], ids=["few", "many"]
)
@pytest.mark.parametrize("kind", KINDS)
def test_collectives_equal_numpy_in_any_order_and_never_finish_wrongly_without_a_worker(kind, seeds):
    for seed in seeds:
        hosts, create, check = random_case(kind, seed)
        bits = []
        for order in range(2):
            network = Network(hosts, machines := create(), order)
            assert all(machine.done and not machine.missing for machine in machines), seed
            bits.append([check(rank, machine.result()) for rank, machine in enumerate(machines)])
        assert bits[0] == bits[1], seed
        assert kind == "reduce_scatter" or all(one == bits[0][0] for one in bits[0]), seed
        if not network.num_sent:
            continue
        lost, num_sent = random.Random(seed).choice(sorted(network.num_sent.items()))
        for sent_before_loss in {0, num_sent // 2, num_sent - 1}:
            Network(hosts, machines := create(), seed, (lost, sent_before_loss))
            assert not all(machine.done for machine in machines), seed
            for rank, machine in enumerate(machines):
                assert check(rank, machine.result()) == bits[0][rank] if machine.done else machine.missing, (
                    seed
                )


def traffic(hosts, create):
    """Returns the bytes and the messages that each host sends."""
    network = Network(hosts, list(map(create, members(hosts))))
    return [network.bytes[host] for host in range(hosts.count)], [
        network.messages[h] for h in range(hosts.count)
    ]


@pytest.mark.parametrize(
    ("hosts", "num_bytes", "num_messages"),
    [
        (layout(2, 4), 8 * MB, 8),
        (layout(4, 4), 4 * MB, 12),
        (layout(4, 1), MB // 4, 6),
        (layout(8, 1), 8 * MB, 28),
        (layout(8, 1), MB // 2, 14),
        (layout(8, 1), MB, 14),
        (layout(32, 1), MB, 10),
        (layout(32, 2), MB, 62),
        (Hosts.of("abbbcbcb"), 3 * MB, 8),
    ],
)
def test_an_all_reduce_sends_the_least_bytes_over_every_link(hosts, num_bytes, num_messages):
    sent, messages = traffic(hosts, lambda one: one.all_reduce(np.zeros(num_bytes // 4, np.float32), "sum"))
    assert sent == [2 * (hosts.count - 1) * num_bytes // hosts.count] * hosts.count
    # A logarithmic round whose segments wrap around the end of the buffer takes two messages.
    assert min(messages) == num_messages and max(messages) <= 2 * num_messages


def test_a_tiny_sum_crosses_each_link_once():
    assert traffic(layout(2, 4), lambda one: one.all_reduce(np.zeros(4), "sum")) == ([32, 32], [1, 1])


@pytest.mark.parametrize("hosts", [layout(2, 4), layout(4, 4), layout(8, 1)])
def test_rounded_values_cross_the_links_in_16_bits(hosts):
    sent, _ = traffic(hosts, lambda one: one.all_reduce(np.zeros(MB // 2, "bfloat16"), "rounded_sum"))
    assert sent == [2 * (hosts.count - 1) * MB // hosts.count] * hosts.count


def test_an_exact_sum_of_16_bit_values_is_rounded_once():
    hosts = Hosts.of("aabb")
    for inputs, total in (
        ([2048, 1, 2048, 1], 4096),
        ([60000, 60000, -60000, -60000], 0),
        ([2048, 1, -2048, 0], 1),
    ):
        machines = [
            one.all_reduce(np.full(MB // 8, value, np.float16), "sum")
            for one, value in zip(members(hosts), inputs, strict=True)
        ]
        Network(hosts, machines)
        assert {float(value) for machine in machines for value in np.unique(machine.result())} == {total}


@pytest.mark.parametrize("hosts", [layout(2, 4), layout(4, 4), Hosts.of("abbbcbcb")])
def test_the_other_collectives_send_each_byte_to_each_host_once(hosts):
    size, others = len(hosts.of_rank), hosts.count - 1
    length = size * MB // 4
    bounds = range(0, length + 1, MB // 4)
    for reduction in ("sum", None):
        sent, _ = traffic(
            hosts, lambda one, r=reduction: one.half(np.zeros(length // 4 * 4, np.int32), bounds, r)
        )
        assert sum(sent) == others * 4 * length and max(sent) <= others * hosts.most_members * MB
    sent, _ = traffic(hosts, lambda one: one.all_gather(np.zeros((MB // 32, 8), np.uint8)))
    assert others * size * MB // 4 <= sum(sent) <= 1.01 * others * size * MB // 4
    sent, _ = traffic(hosts, lambda one: one.broadcast(np.zeros(MB, np.uint8), root=1))
    assert sorted(sent) == [0] + [MB] * others


def test_a_gather_rejects_a_length_that_it_would_not_allocate():
    first, second, third = (one.all_gather(np.zeros((MB, 1))) for one in members(Hosts.of("aab")))
    first.start()
    first.receive(second.start()[0]._replace(peer=1))
    huge = np.frombuffer((1 << 50).to_bytes(8, "big"), np.uint8)
    with pytest.raises(ProtocolViolation, match="does not match its length"):
        first.receive(third.start()[0]._replace(peer=2, payload=huge))


@pytest.fixture
def connected_on(monkeypatch):
    """Returns a function that connects a group whose tasks are on the named hosts."""
    task = threading.local()
    monkeypatch.setattr(bulk, "_this_host", lambda: task.host)
    return lambda names: connected(len(names), per_rank=lambda rank: setattr(task, "host", names[rank]) or {})


def test_groups_and_subgroups_find_their_hosts(connected_on):
    def work(group):
        group.step_flag.set("test", group.rank == 3)
        total = group.all_reduce(np.full(100_000, group.rank), name="values")
        part = Subgroup(group, [r for r in (8, 1, 2, 4) if group.rank in (8, 1, 2, 4)] or [group.rank])
        rows = part.all_gather(np.full(5000 * group.rank, 1), name="rows")
        return set(total), group.step_flag.counts(), part.hosts.of_rank, list(map(np.sum, rows))

    with connected_on("cabbacccb") as groups:
        assert {group.hosts for group in groups} == {Hosts((0, 1, 2, 2, 1, 0, 0, 0, 2))}
        results = each(groups, work)
    assert results[0] == ({36}, (1, 1), (0,), [0])
    assert results[1] == results[8] == ({36}, (1, 1), (0, 1, 0, 1), [40_000, 5000, 10_000, 20_000])


@pytest.mark.parametrize("is_result", [False, True], ids=["sum", "result"])
@pytest.mark.parametrize("is_remote", [False, True], ids=["within", "across"])
def test_a_worker_that_is_lost_in_any_stage_is_named(connected_on, is_result, is_remote):
    with connected_on("abab") as groups:
        victim, reached = groups[1], threading.Event()
        send = victim._table._send

        def send_until_stage(operation, sequence, messages):
            for message in messages:
                if (message.hop == 2, message.peer != 3) == (is_result, is_remote) and not reached.is_set():
                    reached.set()
                    victim._mesh.call(victim._mesh._engine.stop)
                if not reached.is_set():
                    send(operation, sequence, [message])

        victim._table._send = send_until_stage
        futures = [group.submit_all_reduce(np.ones(MB // 2), name="values") for group in groups]
        assert reached.wait(DEADLINE_SECONDS)
        outcomes = each([futures[rank] for rank in (0, 2, 3)], lambda future: future.result(DEADLINE_SECONDS))
        failures = [one for one in outcomes if isinstance(one, Exception)]
        assert failures and all(
            isinstance(one, errors.PeerLostError) and one.task == "worker:1" for one in failures
        )
        assert all((one == 4).all() for one in outcomes if isinstance(one, np.ndarray))


@pytest.mark.parametrize("total", [MB, 8 * MB, 2048 * MB])
def test_graded_buckets_are_small_at_both_ends(total):
    sizes = [64 << 10] * (total >> 16)
    planned = buckets.plan_graded(["float32"] * len(sizes), sizes, num_hosts=2)
    assert [index for bucket in planned for index in bucket] == list(reversed(range(len(sizes))))
    assert len(planned[0]) == 4 and len(planned[-1]) <= 4 and max(map(len, planned)) <= 64
    assert len(planned) <= max(20, total // (4 * MB) + 10)
