"""Which all-reduce a strategy selects, and which secret its connections use."""

import pytest

from tfdist_ext import errors
from tfdist_ext._src.cluster.discovery import mpirun
from tfdist_ext._src.synchronous import backends
from tfdist_ext.cluster import ClusterSpecification, Task

pytestmark = pytest.mark.ci


@pytest.mark.quick
@pytest.mark.parametrize(
    ("request_", "facts", "expected"),
    [
        ({}, {}, "ring"),
        ({}, {"has_gpus": True}, "tensorflow"),
        ({"all_reduce": "ring"}, {"has_gpus": True}, "ring"),
        ({"all_reduce": "tensorflow"}, {}, "tensorflow"),
        ({"asks_for_nccl": True, "default": "mpi"}, {}, "tensorflow"),
        ({"rounds": True}, {"has_gpus": True}, "ring"),
        ({}, {"is_of_mpirun": True}, "mpi"),
        ({}, {"is_of_mpirun": True, "has_gpus": True}, "tensorflow"),
        ({"compresses": True}, {"is_of_mpirun": True, "has_gpus": True}, "mpi"),
        ({"default": "mpi"}, {"has_gpus": True}, "mpi"),
        ({"all_reduce": "ring", "default": "mpi"}, {"is_of_mpirun": True}, "ring"),
        ({"all_reduce": "mpi"}, {"num_workers": 1}, "ring"),
    ],
)
def test_choice(request_, facts, expected):
    facts = {"num_workers": 2, "has_gpus": False, "is_of_mpirun": False} | facts
    assert backends.Request(**request_).choose(**facts) == expected


def test_an_unknown_default_names_the_variable():
    with pytest.raises(ValueError, match="TFDIST_EXT_ALL_REDUCE must be .* received 'MPI'"):
        backends.Request(default="MPI")


def job_on(monkeypatch, *hosts):
    records = [
        {"node": host, "host": host, "port": 2222 + rank, "gpus": None, "secret": "new", "variables": []}
        for rank, host in enumerate(hosts)
    ]
    monkeypatch.setattr(mpirun, "current", mpirun.plan_job(0, records))
    return mpirun.current.cluster


@pytest.mark.parametrize("secret", [None, "correct horse battery"])
def test_mpi_between_hosts_requires_a_trusted_network(monkeypatch, secret):
    with pytest.raises(errors.AuthenticationError, match="MPI's .* neither encrypt.*`insecure=True`"):
        backends.protection("mpi", job_on(monkeypatch, "a", "b"), secret, insecure=False)


def test_the_secret_of_the_user_is_kept_with_a_warning(monkeypatch, caplog):
    assert backends.protection("mpi", job_on(monkeypatch, "a", "b"), "own", insecure=True) == ("own", False)
    assert "does not protect gradients: MPI's" in caplog.text


@pytest.mark.parametrize(
    ("hosts", "insecure", "expected"), [("aa", False, "new"), ("ab", True, "new"), ("ab", False, None)]
)
def test_a_secret_that_mpi_sent_in_clear_does_not_open_an_untrusted_network(
    monkeypatch, hosts, insecure, expected
):
    assert backends.protection("ring", job_on(monkeypatch, *hosts), None, insecure) == (expected, False)


@pytest.mark.parametrize(("host", "is_open"), [("localhost", False), ("other", True)])
def test_a_trusted_network_does_not_open_loopback_to_other_users(monkeypatch, host, is_open):
    monkeypatch.delenv("TFDIST_EXT_CLUSTER_SECRET", raising=False)
    monkeypatch.setenv("TFDIST_EXT_TRUSTED_NETWORK", "1")
    cluster = ClusterSpecification.from_jobs({"worker": [f"{host}:1", f"{host}:2"]}, task=Task("worker", 0))
    assert backends.protection("ring", cluster, None, insecure=False) == (None, is_open)
