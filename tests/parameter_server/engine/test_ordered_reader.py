"""Batches are handed out in the order of the data, whoever computes them and whoever dies; no process, no thread."""

import math
import random

import pytest

from tests.parameter_server.engine.stand_ins import Threads, pass_over
from tfdist_ext import errors
from tfdist_ext._src.parameter_server.engine import call_sizes
from tfdist_ext._src.parameter_server.engine.ordered_reader import OrderedReader

pytestmark = pytest.mark.quick


def reader_of(letters, threads, patience_seconds=60.0, **arguments):
    data = pass_over(letters, len(threads.workers))
    seen = []

    def compute(worker, letter):
        seen.append((worker.index, letter))
        return letter.upper()

    return OrderedReader(threads, data, compute, 60.0, patience_seconds, **arguments), seen


def all_of(reader, threads, order):
    results = []
    while True:
        threads.work(order)
        try:
            results.append(reader.next_result())
        except StopIteration:
            return "".join(results)


@pytest.mark.parametrize("num_workers", [1, 2, 3])
@pytest.mark.parametrize("letters", ["", "a", "abcdefghijklmnopqrstuvwxyz"])
def test_the_order_is_that_of_the_data(num_workers, letters):
    """Also when the last one given is done first."""
    threads = Threads(num_workers)
    reader, seen = reader_of(letters, threads)
    assert all_of(reader, threads, lambda jobs: len(jobs) - 1) == letters.upper()
    assert "".join(sorted(letter for _, letter in seen)) == letters


def test_a_batch_of_a_dead_worker_is_computed_by_another():
    threads = Threads(2)
    reader, seen = reader_of("abcdef", threads)
    assert [index for index, _ in threads.jobs] == [0, 1]
    threads.lose(0)
    assert all_of(reader, threads, lambda jobs: 0) == "ABCDEF"
    assert {index for index, _ in seen} == {1}


def test_workers_do_not_run_far_ahead_of_who_reads():
    threads = Threads(2)
    reader, seen = reader_of("abcdefghijklmnopqrstuvwxyz", threads)
    threads.work()
    # Four batches a worker.
    assert len(seen) == 8
    assert reader.next_result() == "A"
    threads.work()
    assert len(seen) == 9


def test_with_nobody_there_the_wait_ends_with_who_is_missing():
    threads = Threads(1)
    reader, _ = reader_of("ab", threads, patience_seconds=0.0)
    threads.lose(0)
    with pytest.raises(errors.WorkersLostError, match="Missing: worker:0") as caught:
        reader.next_result()
    assert caught.value.tasks == ("worker:0",)


def without(slow, threads, reader):
    """Has all workers but one do what they are given, and what follows from it."""
    while jobs := [position for position, (index, _) in enumerate(threads.jobs) if index != slow]:
        threads.do(jobs[0])
        reader.worker_joined(1 - slow)  # Time has passed: who is free is given something.


@pytest.mark.parametrize("slow", [0, 1])
def test_of_a_repeated_pass_who_is_free_does_the_part_of_the_slow_and_its_late_batch_again(slow):
    letters = "abcdefghijklmnopqrstuvwxyz"
    threads = Threads(2)
    reader, seen = reader_of(letters, threads, is_repeated=True)
    results = []
    for _ in letters:
        without(slow, threads, reader)
        results.append(reader.next_result())
    assert "".join(results) == letters.upper()
    assert sorted(seen) == [(1 - slow, letter) for letter in letters]
    # The slow one comes at last, and there is nothing left for it.
    threads.work()
    assert not reader.has_next()


def test_a_late_batch_whose_second_copy_dies_is_still_waited_for():
    threads = Threads(2)
    reader, seen = reader_of("abc", threads, is_repeated=True)
    while len({job.batch for _, job in threads.jobs}) == 2:
        threads.do(1)  # All that worker 1 is given, until that is what worker 0 has.
        reader.worker_joined(1)
    assert [tuple(job.batch) for _, job in threads.jobs] == [(0, 0), (0, 0)]
    threads.lose(1)
    assert all_of(reader, threads, lambda jobs: 0) == "ABC"
    assert [letter for _, letter in seen].count("a") == 1


@pytest.fixture
def reader_of_calls(monkeypatch):
    """Creates a reader whose calls take several numbers, whatever their duration, and the list of these calls."""
    monkeypatch.setattr(call_sizes, "_LONGEST_SECONDS", math.inf)

    def create(length, threads, batch_bytes=1, max_steps=None):
        data, calls = pass_over(range(length), len(threads.workers)), []
        data.max_steps = max_steps

        def compute(worker, numbers, count):
            calls.append(numbers)
            return numbers, count * batch_bytes

        return OrderedReader(threads, data, compute, 60.0, 0.0, sizes=call_sizes.CallSizes(math.inf)), calls

    return create


@pytest.mark.parametrize("seed", range(20))
def test_calls_of_several_batches_return_each_once_although_workers_die(reader_of_calls, seed):
    chance, threads, results = random.Random(seed), Threads(3), []
    reader, _ = reader_of_calls(length := chance.randrange(1500), threads)
    while True:
        while threads.jobs:
            if len(threads.incarnations) > 1 and chance.random() < 0.15:
                threads.lose(chance.choice(threads.jobs)[0])
            else:
                threads.do(chance.randrange(len(threads.jobs)))
        if not reader.has_next():
            break
        results += reader.next_results()
        threads.incarnations[back := chance.randrange(3)] = 0
        reader.worker_joined(back)
    assert results == list(range(length))


@pytest.mark.parametrize(("batch_bytes", "size"), [(1, 64), (1 << 20, 4), (1 << 30, 1)])
def test_calls_and_unread_results_are_bounded(reader_of_calls, batch_bytes, size):
    threads = Threads(2)
    _, calls = reader_of_calls(10_000, threads, batch_bytes)
    threads.work()
    assert max(map(len, calls)) == size
    assert sum(map(len, calls)) <= 2 * max(4, 3 * size)


def test_nothing_after_the_last_step_is_returned_and_little_is_read(reader_of_calls):
    threads = Threads(2)
    reader, calls = reader_of_calls(1000, threads, max_steps=41)
    threads.work()
    assert reader.next_results() == list(range(41))
    threads.work()
    assert sum(map(len, calls)) <= 41 + 8


def test_calls_stay_well_below_the_timeout():
    sizes = call_sizes.CallSizes(timeout_seconds=5.0)
    sizes.finished(0, count=8, seconds=2.0, num_bytes=0)
    sizes.finished(1, count=8, seconds=0.01, num_bytes=0)
    assert [sizes.of(worker) for worker in range(3)] == [2, 64, 1]
    sizes.lost(0, seconds=0.1)
    assert sizes.of(1) == 64
    sizes.lost(0, seconds=5.0)
    assert sizes.of(1) == 8
