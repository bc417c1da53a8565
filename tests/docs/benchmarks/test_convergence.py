"""The convergence benchmark finds the best rate, and its replay agrees with a cluster."""

import math
import subprocess
import sys

import pytest

from benchmarks.convergence.__main__ import tune

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("start", [1 / 64, 1, 64])
def test_the_search_ends_at_the_best_rate_even_from_one_that_diverges(start):
    assert tune(lambda rate: [abs(math.log2(rate)) + 3 if rate < 4 else math.inf], start) == (1, 3)


@pytest.mark.full
def test_a_cluster_prints_the_table_of_the_replay(preloaded_python):
    flags = (
        "-m benchmarks.convergence --problems clicks --optimizers Adagrad --workers 2 --seeds 1 --batches 20"
    )
    replayed, on_cluster = (
        subprocess.check_output([sys.executable, *flags.split(), *more], text=True, timeout=900)
        for more in ([], ["--on-cluster"])
    )
    assert replayed == on_cluster and "| clicks | Adagrad | 2 | 0." in replayed
