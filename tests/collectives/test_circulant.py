"""The state machines of large groups, for any size and any order of delivery."""

import collections
import math
import random

import ml_dtypes
import numpy as np
import pytest

from tests.collectives.test_state_machines import on_one_host, run
from tfdist_ext._src.collectives import circulant
from tfdist_ext._src.collectives.message import Message
from tfdist_ext._src.collectives.transport.framing import ProtocolViolation

pytestmark = pytest.mark.quick
SIZES = [2, 3, 5, 8, 13]


def shuffled(machines, seed=0):
    run(machines, random.Random(seed).randrange)
    return [machine.result() for machine in machines]


def even_bounds(length, size):
    return [rank * length // size for rank in range(size + 1)]


def sums(inputs, reduction="sum"):
    size, length = inputs.shape
    options = {"reduction": reduction, "chunk_bytes": 24}
    return (
        [circulant.LogSmallSum(rank, size, row.copy(), **options) for rank, row in enumerate(inputs)],
        [
            circulant.LogSum(rank, row.copy(), even_bounds(length, size), **options)
            for rank, row in enumerate(inputs)
        ],
    )


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64", "int32", "int64"])
def test_sums_of_small_integers_are_exact(dtype):
    for size in SIZES:
        for length in (0, 1, size - 1, 41):
            rows = np.random.default_rng(size).integers(-8, 9, (size, length))
            for machines in sums(rows.astype(dtype)):
                for result in shuffled(machines):
                    assert result.dtype == dtype
                    np.testing.assert_array_equal(result.astype(np.int64), rows.sum(axis=0))


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64"])
@pytest.mark.parametrize("reduction", ["sum", "mean"])
def test_all_ranks_get_the_same_bits_in_any_order(dtype, reduction):
    inputs = np.random.default_rng(0).normal(size=(11, 30)).astype(dtype)
    exact, divisor = inputs.astype(np.float64), 11 if reduction == "mean" else 1
    # Half precision is accumulated in float32, and rounded once.
    roundings = 11 if inputs.itemsize > 2 else 1
    bound = roundings * float(ml_dtypes.finfo(dtype).eps) * np.abs(exact).sum(axis=0) / divisor
    for first, second in zip(sums(inputs, reduction), sums(inputs, reduction), strict=True):
        results = shuffled(first, 1) + shuffled(second, 2)
        assert len({result.tobytes() for result in results}) == 1
        assert (np.abs(results[0].astype(np.float64) - exact.sum(axis=0) / divisor) <= bound).all()


@pytest.mark.parametrize("size", SIZES)
def test_halves_follow_uneven_bounds(size):
    generator = np.random.default_rng(size)
    bounds = [0, *sorted(generator.integers(0, 31, size - 1).tolist()), 30]
    rows = generator.integers(-8, 9, (size, 30)).astype(np.float32)
    total, buffers = rows.sum(axis=0), list(rows)
    shuffled([circulant.LogSum(r, buffers[r], bounds, gathers=False, chunk_bytes=16) for r in range(size)])
    for rank, buffer in enumerate(buffers):
        own = slice(bounds[rank], bounds[rank + 1])
        np.testing.assert_array_equal(buffer[own], total[own])
    shuffled([circulant.LogSum(r, buffers[r], bounds, reduction=None, chunk_bytes=16) for r in range(size)])
    np.testing.assert_array_equal(buffers, [total] * size)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("row_shape", [(), (3, 2), (0,)])
def test_gathers_of_different_lengths(size, row_shape):
    generator = np.random.default_rng(size)
    arrays = [generator.normal(size=(rank * 5 % 4, *row_shape)).astype("bfloat16") for rank in range(size)]
    machines = [circulant.LogGatherArrays(r, size, arrays[r], chunk_bytes=10) for r in range(size)]
    for result in shuffled(machines):
        assert [(a.shape, a.dtype, a.tobytes()) for a in result] == [
            (a.shape, a.dtype, a.tobytes()) for a in arrays
        ]
    machines = [circulant.LogGather(r, size, arrays[r], chunk_bytes=10) for r in range(size)]
    assert shuffled(machines) == [[array.tobytes() for array in arrays]] * size


def traffic(machines, absent=None):
    """Runs machines in order of sending, and returns the messages that each has sent."""
    sent = [[] if rank == absent else machine.start() for rank, machine in enumerate(machines)]
    queue = collections.deque((rank, one) for rank, messages in enumerate(sent) for one in messages)
    while queue:
        source, message = queue.popleft()
        if message.peer != absent:
            payload = memoryview(memoryview(message.payload).tobytes())
            replies = machines[message.peer].receive(message._replace(peer=source, payload=payload))
            sent[message.peer] += replies
            queue += ((message.peer, one) for one in replies)
    return sent


@pytest.mark.parametrize("size", SIZES)
def test_nobody_leaves_a_barrier_that_one_rank_has_not_entered(size):
    for absent in (None, *range(size)):
        machines = [circulant.LogBarrier(rank, size) for rank in range(size)]
        traffic(machines, absent)
        assert {machine.done for machine in machines} == {absent is None}


@pytest.mark.parametrize("size", [16, 100, 256])
def test_traffic_of_a_rank_is_logarithmic_in_messages_and_constant_in_bytes(size):
    rounds, length = math.ceil(math.log2(size)), 4 * size
    buffers = np.ones((size, length), np.float32)
    machines = [
        circulant.LogSum(rank, buffers[rank], even_bounds(length, size), chunk_bytes=1 << 20)
        for rank in range(size)
    ]
    for messages in traffic(machines):
        assert len({one.peer for one in messages}) <= 2 * rounds
        assert len(messages) <= 4 * rounds
        assert sum(one.payload.nbytes for one in messages) == 2 * (size - 1) * 4 * 4
    assert (buffers == size).all()
    assert {len(sent) for sent in traffic([circulant.LogBarrier(r, size) for r in range(size)])} == {rounds}


@pytest.mark.parametrize(("size", "root"), [(8, 0), (13, 5), (256, 255)])
def test_no_rank_sends_a_broadcast_more_than_twice(size, root):
    arrays = [np.arange(100.0) * (rank == root) for rank in range(size)]
    machines = [on_one_host(rank, size, 300).broadcast(arrays[rank], root) for rank in range(size)]
    assert max(sum(one.payload.nbytes for one in sent) for sent in traffic(machines)) == 2 * 800
    assert all(machine.done for machine in machines)
    np.testing.assert_array_equal(arrays, [np.arange(100.0)] * size)


@pytest.mark.parametrize(
    ("peer", "payload", "text"), [(2, bytes(8), "out of place"), (1, bytes(9), "do not match")]
)
def test_unexpected_messages_are_violations(peer, payload, text):
    machine = circulant.LogGather(0, 4, np.zeros(1), chunk_bytes=64)
    machine.start()
    with pytest.raises(ProtocolViolation, match=text):
        machine.receive(Message(peer, memoryview(payload), 0, 1))
