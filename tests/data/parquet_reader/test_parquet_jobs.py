"""Jobs of both families train on Parquet files like one device, and resume on another number of workers."""

import os

import numpy as np
import pyarrow.parquet as pq
import pytest

from tests.data.parquet_reader import parquet_programs as programs
from tests.data.parquet_reader.parquet_programs import BATCH_SIZE, NUM_ROWS
from tests.parameter_server.jobs.cluster import Cluster

pytestmark = pytest.mark.processes


@pytest.fixture
def path(tmp_path):
    return programs.write(tmp_path / "a.parquet")


@pytest.mark.full
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 3)])
def test_synchronous_workers_resume_and_equal_one_device(before, after, path, tmp_path, worker_pool):
    expected = programs.regression(path, tmp_path / "single", is_distributed=False)["results"]
    arguments = {"path": path, "directory": str(tmp_path / "run"), "timeout_seconds": 300}
    # Step 10 is within the second epoch.
    assert (
        worker_pool.run(programs.regression, num_workers=before, stop_at=10, **arguments) == [None] * before
    )
    for worker, found in enumerate(worker_pool.run(programs.regression, num_workers=after, **arguments)):
        # 14 steps whose sums of six float64 terms are taken in another order.
        np.testing.assert_allclose(found["results"], expected, rtol=1e-12)
        # A worker without an example in the last batch reads that of another, for its shape.
        own = [row for row in range(NUM_ROWS - 1) if row % BATCH_SIZE * after // BATCH_SIZE == worker]
        assert found["positions"] == [*own, NUM_ROWS - 1]


@pytest.mark.full
def test_workers_with_different_files_fail(path, worker_pool):
    pq.write_table(pq.read_table(path).sort_by("x"), f"{path}.sorted")
    paths = [{"path": path}, {"path": f"{path}.sorted"}]
    for messages in worker_pool.run(programs.mismatches, per_worker=paths, timeout_seconds=300, fresh=True):
        assert len(messages) == 2 and "fingerprint of the Parquet files" in messages[0]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(num_workers=2, spare=False) as running:
        yield running


def count(cluster, path, **arguments):
    return cluster.run("count", 300, module="parquet", path=path, directory=f"{path}.run", **arguments)


def check(facts):
    # Every output is -2, and the mean label is 18. The chief may read one batch, to trace the step.
    assert facts["counts"] == [2] and facts["error"] == pytest.approx(20), facts
    assert facts["read_by_chief"] <= BATCH_SIZE


@pytest.mark.parametrize("size", [2, pytest.param(1, marks=pytest.mark.full)])
def test_workers_of_parameter_servers_apply_each_row_once_per_epoch(size, path, cluster):
    assert count(cluster, path, size=size, stop_at=10) is None
    check(count(cluster, path, size=size))


@pytest.mark.full
def test_parameter_servers_resume_on_another_number_of_workers(path, cluster):
    assert count(cluster, path, size=1, stop_at=10) is None
    with Cluster(num_workers=3, spare=False) as larger:
        check(count(larger, path, size=2))


@pytest.mark.full
@pytest.mark.parametrize("size", [1, 2])
def test_the_chief_reports_damage_that_a_worker_finds(size, path, cluster):
    with open(path, "r+b") as file:
        file.seek(pq.read_metadata(path).row_group(0).column(0).data_page_offset)
        file.write(b"\xff" * 16)
    message = count(cluster, path, size=size)
    assert message.startswith("InvalidArgumentError") and f"Cannot read {path}, rows 1 to 37" in message


@pytest.mark.full
def test_a_job_fails_while_a_file_is_unavailable_and_then_resumes(path, cluster):
    assert count(cluster, path, size=2, stop_at=4) is None
    message = count(cluster, path, size=2, hides_file=True)
    assert message.startswith("UnknownError") and f"{path} does not exist" in message
    os.rename(f"{path}.hidden", path)
    check(count(cluster, path, size=2))
