"""An interrupted `fit` continues exactly on parameter servers and on several workers."""

import numpy as np
import pytest

from tests.checkpoint import interrupted_jobs
from tfdist_ext.testing import WorkerPool

pytestmark = [pytest.mark.processes, pytest.mark.full]


def test_an_in_process_cluster_saves_and_continues(tmp_path):
    with WorkerPool() as pool:
        for size in (1, 2):
            arguments = {"cluster": [2, 1], "directory": f"{tmp_path}/{size}", "size": size}
            (result,) = pool.run(
                interrupted_jobs.on_servers, num_workers=1, devices=1, timeout_seconds=600, **arguments
            )
            assert tuple(result) == (15, 0.5)


def test_an_interrupt_at_any_worker_saves_on_all_and_the_same_call_continues(tmp_path):
    with WorkerPool() as pool:
        steps = pool.run(
            interrupted_jobs.on_workers,
            num_workers=2,
            devices=1,
            timeout_seconds=600,
            directory=str(tmp_path),
        )
    # The request travels with the all-reduce of the next step, unless the workers ask each other after every step.
    assert steps[0] == steps[1] and set(np.diff([0, *steps[0]])) <= {2, 3}
