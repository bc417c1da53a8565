"""The ledger's work per push grows slowly with the number of workers."""

import cProfile

import pytest

from benchmarks import scheduler

pytestmark = pytest.mark.processes


def calls_per_push(name, size):
    with cProfile.Profile() as profile:
        num_pushes = scheduler.simulate_epoch(scheduler.POLICIES[name](size), size, 10)
    assert num_pushes == 10 * size
    return sum(entry.callcount for entry in profile.getstats()) / num_pushes


@pytest.mark.ci_cases("Synchronous(2)")
@pytest.mark.parametrize("name", scheduler.POLICIES)
def test_eight_times_the_workers_take_less_than_twice_the_function_calls(name):
    assert calls_per_push(name, 64) < 2 * calls_per_push(name, 8)
