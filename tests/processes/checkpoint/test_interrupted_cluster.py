"""An interrupted `fit` continues exactly on parameter servers and on several workers."""

import pytest

from tests.unit.checkpoint import interrupted_jobs
from tfdist_ext.testing import WorkerPool

pytestmark = pytest.mark.full


def test_an_in_process_cluster_saves_and_continues(tmp_path):
    with WorkerPool() as pool:
        for size in (1, 2):
            arguments = {"cluster": [2, 1], "directory": f"{tmp_path}/{size}", "size": size}
            (result,) = pool.run(
                interrupted_jobs.on_servers, num_workers=1, devices=1, timeout_seconds=600, **arguments
            )
            assert tuple(result) == (15, 0.5)


def test_workers_stop_at_once_and_continue_from_the_last_checkpoint(tmp_path):
    with WorkerPool() as pool:
        steps = pool.run(
            interrupted_jobs.on_workers,
            num_workers=2,
            devices=1,
            timeout_seconds=600,
            directory=str(tmp_path),
        )
    assert list(steps) == [[4], [4]]
