"""Every collective gives the result of NumPy, with the same bits on all ranks."""

import os
import signal
from unittest import mock

import numpy as np
import pytest

import tfdist_ext
from tests.checkpoint import jobs
from tests.synchronous.multi_worker.agreement import facts_of, linear_model, pairs
from tfdist_ext._src.checkpoint.policies.pace import Pace
from tfdist_ext._src.collectives.arithmetic import BFLOAT16
from tfdist_ext._src.collectives.mpi import communicator
from tfdist_ext.checkpoint import EverySteps

pytestmark = [pytest.mark.processes, pytest.mark.mpi]
DTYPES = ("float16", BFLOAT16, "float32", "float64", "int32", "int64")


def mpi_group():
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    assert strategy.extended.backend == "MPI"
    return strategy.process_group


def values(rank, shape, dtype):
    """Integers below 256, which every dtype holds exactly. Their sums are exact only in 32 bits or more."""
    return np.random.default_rng(rank).integers(0, 256, shape).astype(dtype)


def assert_equal(actual, expected):
    assert (actual.dtype, actual.shape, actual.tobytes()) == (
        expected.dtype,
        expected.shape,
        expected.tobytes(),
    )


def check_all(group, length, dtype):
    rank, ranks = group.rank, range(group.size)
    own = values(rank, length, dtype)
    total = sum(values(one, length, "float64") for one in ranks)
    assert_equal(group.all_reduce(own, name="sum"), total.astype(dtype))
    if "int" not in np.dtype(dtype).name:
        mean = total.astype("float64" if dtype == "float64" else "float32") / group.size
        assert_equal(group.all_reduce(own, name="mean", reduction="mean"), mean.astype(dtype))
    # The first segment is empty, and the others are uneven.
    bounds = [0, *(length * one**2 // (group.size - 1) ** 2 for one in ranks)]
    buffer = group.submit_reduce_scatter(own.copy(), bounds, name="scatter").result()
    segment = slice(bounds[rank], bounds[rank + 1])
    assert_equal(buffer[segment], total.astype(dtype)[segment])
    assert_equal(group.submit_gather_segments(buffer, bounds, name="segments").result(), total.astype(dtype))
    for one, part in enumerate(group.all_gather(values(rank, (rank * length, 2), dtype), name="gather")):
        assert_equal(part, values(one, (one * length, 2), dtype))
    sent = [values(10 * rank + one, (rank + one) * length, dtype) for one in ranks]
    for one, part in enumerate(group.all_to_all(sent, name="exchange")):
        assert_equal(part, values(10 * one + rank, (rank + one) * length, dtype))
    assert_equal(group.broadcast(own, root=1, name="broadcast"), values(1, length, dtype))
    assert_equal(own, values(rank, length, dtype))


def run_collectives():
    group = mpi_group()
    with mock.patch.multiple(communicator, WINDOW_BYTES=256, SMALL_SUM_BYTES=8):
        for dtype in DTYPES:
            for length in (0, 1, 200):
                check_all(group, length, dtype)
    check_all(group, 200, "float32")
    check_all(group, 100_000, "float32")
    if group.rank:
        check_all(group.among([1, 2]), 5, "float32")
    group.barrier("barrier")
    noise = [np.random.default_rng(group.rank).normal(size=size).astype("float32") for size in (7, 1 << 20)]
    futures = [group.submit_all_reduce(buffer, name="overlapping") for buffer in noise]
    # Another stream uses the group's own connections while MPI is busy.
    names = group.all_gather_bytes(b"x" * group.rank, name="names", stream="side")
    assert names == group.all_gather_bytes(b"x" * group.rank, name="names") == [b"", b"x", b"xx"]
    assert group.broadcast(group.rank == 0, name="scalar").shape == ()
    return [future.result() for future in reversed(futures)]


def test_all_collectives_of_all_dtypes(mpi_pool):
    first, *others = mpi_pool.run(run_collectives, num_workers=3)
    for index, actual in enumerate(first):
        terms = [np.random.default_rng(rank).normal(size=actual.size) for rank in range(3)]
        # Three conversions and two additions, each rounding a value below 16 by at most 2**-21.
        np.testing.assert_allclose(actual, sum(terms), rtol=0, atol=5 * 2.0**-21)
        for other in others:
            assert_equal(other[index], actual)


def preempt_one_rank(directory):
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    group, model = strategy.process_group, linear_model(strategy)
    checkpoints = jobs.manager(directory, model, pairs([1] * 600, 3), EverySteps(1000))

    class Preempt(jobs.Seen):
        def on_train_batch_end(self, batch, logs=None):
            if (group.rank, batch) == (1, 49):
                os.kill(os.getpid(), signal.SIGTERM)

    # The ranks would not ask each other again before the end, so only the flag can stop them.
    rarely = lambda pace: 1 if pace.seconds_per_step is None else 1000  # noqa: E731
    with mock.patch.object(Pace, "steps_between_checks", rarely), pytest.raises(SystemExit) as caught:
        jobs.fit(checkpoints, Preempt(), epochs=1)
    return [
        strategy.extended.backend,
        caught.value.code,
        int(model.optimizer.iterations),
        checkpoints.steps(),
    ]


@pytest.mark.full
def test_sigterm_at_one_rank_stops_all_at_one_checkpoint(mpi_pool, tmp_path):
    results = mpi_pool.run(preempt_one_rank, num_workers=3, directory=str(tmp_path))
    step = results[0][2]
    assert results == [["MPI", 143, step, [step]]] * 3 and 50 <= step <= 52


def disagree(kind):
    group = mpi_group()
    usual = lambda: group.all_reduce(np.zeros(3), name="x")  # noqa: E731
    odd = {
        "shape": lambda: group.all_reduce(np.zeros(1 << 20), name="x"),
        "kind": lambda: group.all_gather_bytes(b"", name="x"),
    }
    with pytest.raises(tfdist_ext.SignatureMismatchError) as first:
        (odd[kind] if group.rank == 2 else usual)()
    with pytest.raises(tfdist_ext.SignatureMismatchError):
        usual()
    assert group.last_failure is first.value
    return facts_of(first.value)


@pytest.mark.parametrize(("kind", "words"), [("shape", "float64[1048576]"), ("kind", "all_gather_bytes 'x'")])
def test_different_collectives_are_an_error_on_every_rank(mpi_pool, kind, words):
    errors = mpi_pool.run(disagree, num_workers=3, kind=kind)
    assert [error["task"] for error in errors] == ["worker:2", "worker:2", "worker:0"]
    assert all(words in error["message"] and "float64[3] sum" in error["message"] for error in errors)


def pass_invalid_arguments():
    group = mpi_group()
    for argument, call in {
        "dtype": lambda: group.all_reduce(np.zeros(1, "int8"), name="x"),
        "`bounds`": lambda: group.submit_reduce_scatter(np.zeros(2), [0, 2], name="x"),
        "`array`": lambda: group.all_gather(1.0, name="x"),
        "`arrays`": lambda: group.all_to_all([np.zeros(1)], name="x"),
        "`root`": lambda: group.broadcast(1.0, root=3, name="x"),
    }.items():
        with pytest.raises((TypeError, ValueError), match=argument):
            call()
    return group.all_reduce(1, name="x")


def test_invalid_arguments_leave_the_group_usable(mpi_pool):
    assert mpi_pool.run(pass_invalid_arguments, num_workers=3) == [3, 3, 3]


def exceed_32_bit_counts():
    group, length = mpi_group(), (1 << 31) + 64
    buffer = np.full(length // 4, group.rank + 1, "float32")
    total = group.submit_all_reduce(buffer, name="sum").result()
    found = [total.min(), total.max()]
    own = buffer.view(np.uint8)
    own[:] = 7 * (group.rank + 1)
    received = group.all_to_all([own[: length * group.rank], own[:0]], name="exchange")[1]
    found += [received.size, received.min(initial=14)]
    del received
    group.submit_gather_segments(own, [0, 1, length], name="segments").result()
    return [*map(int, found), int(own[0]), int(own[1:].min())]


@pytest.mark.full
def test_buffers_above_2_gib(mpi_pool):
    results = mpi_pool.run(exceed_32_bit_counts, timeout_seconds=300)
    assert results == [[3, 3, (1 << 31) + 64, 14, 7, 14], [3, 3, 0, 14, 7, 14]]
