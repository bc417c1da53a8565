"""Sharded and compressed training works over MPI as in the table of feature combinations."""

import dataclasses

import pytest

from tests.conformance.combinations import cells
from tests.conformance.combinations.features import Job
from tests.synchronous.multi_worker import test_shares

pytestmark = [pytest.mark.processes, pytest.mark.mpi]
JOBS = [
    Job(shard_optimizer=True, saving="checkpoint"),
    Job(sharded_table=True, saving="checkpoint"),
    Job(shard_weights=True, saving="checkpoint"),
    Job(tensor=2),
    Job(pipeline=2),
    Job(tensor=2, pipeline=2),
    Job(compression=True),
    Job(transfer_dtype="float16"),
    Job(transfer_dtype="bfloat16", shard_optimizer=True),
    Job(elastic=True),
    Job(tensor=2, shard_optimizer=True),
    Job(pipeline=2, shard_optimizer=True),
    Job(shard_optimizer=True, sharded_table=True),
]


@pytest.fixture(scope="module")
def table(worker_pool):
    with cells.Cells(worker_pool) as table:
        yield table


def name_of(job):
    return " ".join(f"{name}={value}" for name, value in vars(job).items() if value != vars(Job())[name])


@pytest.mark.full
@pytest.mark.parametrize("job", JOBS, ids=name_of)
def test_feature(table, job):
    result = table.result(dataclasses.replace(job, all_reduce="mpi"))
    assert result == (cells.RESTART if job.elastic else cells.EQUAL if job.is_exact else cells.RUNS), (
        table.errors
    )


@pytest.mark.full
def test_random_shares_equal_one_device(worker_pool, mpi_pool):
    for used in test_shares.compare(worker_pool, test_shares.SOME, {"all_reduce": "mpi"}, pool=mpi_pool):
        assert len(set(used)) >= 3
