"""Recognizing an MPI launcher, and deriving the cluster from what its ranks report."""

import sys

import pytest

from tfdist_ext import cluster
from tfdist_ext.cluster import mpirun, resolver

pytestmark = pytest.mark.ci
SLURM = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_PROCID": "0"}


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, 1),
        ({"OMPI_COMM_WORLD_SIZE": "4"}, 4),
        ({"PMI_SIZE": "4", "MPI_LOCALNRANKS": "2"}, 4),
        ({"PMI_SIZE": "many"}, 1),
        # srun --mpi=pmi2, and mpirun with one daemon on each of two hosts of an allocation.
        ({"PMI_SIZE": "2", **SLURM}, 1),
        ({"PMI_SIZE": "8", **SLURM}, 8),
    ],
)
def test_number_of_ranks(environ, expected):
    assert mpirun.num_ranks(environ) == expected


def records(*places):
    return [
        {"node": host, "host": host, "port": 2000 + rank, "gpus": gpus, "secret": f"of {rank}"}
        for rank, (host, gpus) in enumerate(places)
    ]


def test_ranks_become_workers_that_share_the_gpus_of_their_host():
    reports = records(("a", None), ("b", "0,1"), ("a", None), ("b", "2,3"))
    jobs = [mpirun.plan_job(rank, reports) for rank in range(4)]
    assert [job.cluster.address for job in jobs] == ["a:2000", "b:2001", "a:2002", "b:2003"]
    assert [job.cluster.is_chief for job in jobs] == [True, False, False, False]
    assert [job.gpu_share for job in jobs] == [(0, 2), (0, 1), (1, 2), (0, 1)]
    assert {job.secret for job in jobs} == {"of 0"}


def test_ranks_of_one_host_use_loopback():
    assert mpirun.plan_job(1, records(("a", None), ("a", None))).cluster.address == "127.0.0.1:2001"


def test_without_mpi4py_ranks_do_not_train_alone(monkeypatch):
    monkeypatch.setitem(sys.modules, "mpi4py", None)
    with pytest.raises(ImportError, match="started by mpirun.*pip install mpi4py"):
        cluster.resolve(environ={"PMI_SIZE": "2"})


def test_a_cluster_of_one_task_under_mpirun_is_a_warning(monkeypatch, caplog):
    monkeypatch.setenv("PMI_SIZE", "2")
    assert resolver.resolve_workers(cluster.ClusterSpecification(), False, 1.0).world_size == 1
    assert "each rank trains a separate model" in caplog.text
