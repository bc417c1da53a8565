"""Recognizing an MPI launcher, and deriving the cluster from what its ranks report."""

import os
import sys
import types
from unittest import mock

import pytest

from tfdist_ext import cluster, errors
from tfdist_ext._src.cluster.discovery import engines, launchers, mpirun, resolver, slurm
from tfdist_ext._src.cluster.host import rank_cpus
from tfdist_ext._src.cluster.lifecycle import mpi_session
from tfdist_ext._src.synchronous import backends
from tfdist_ext._src.tools.launch.commands import run

pytestmark = pytest.mark.ci
SLURM = {"SLURM_JOB_ID": "7", "SLURM_NTASKS": "2", "SLURM_STEP_NUM_TASKS": "2", "SLURM_PROCID": "0"}
INDEPENDENT = {"TFDIST_EXT_INDEPENDENT_TASKS": "1"}
ONE_TASK = {"TF_CONFIG": '{"cluster": {"worker": ["127.0.0.1:1"]}, "task": {"type": "worker", "index": 0}}'}
SHELL = {"SLURM_PTY_PORT": "40000", "SLURM_TASK_PID": "0"}


@pytest.fixture(autouse=True)
def forget_warnings():
    resolver._warn_once.cache_clear()


@pytest.mark.parametrize(
    ("environ", "size", "min_size"),
    [
        ({"OMPI_COMM_WORLD_SIZE": "4"}, 4, 4),
        ({"PMI_SIZE": "4", "MPI_LOCALNRANKS": "2"}, 4, 4),
        ({"PMI_ID": "0", "MPI_LOCALNRANKS": "2"}, None, 2),
        ({"MV2_COMM_WORLD_SIZE": "4"}, 4, 4),
        ({"FLUX_TASK_RANK": "0", "FLUX_JOB_SIZE": "4"}, 4, 4),
        ({"JSM_NAMESPACE_RANK": "0", "JSM_NAMESPACE_SIZE": "4", "PMIX_RANK": "0"}, 4, 4),
        ({"MP_CHILD": "1", "MP_PROCS": "4"}, 4, 4),
        ({"PALS_RANKID": "0", "PMIX_RANK": "0", "PALS_LOCAL_SIZE": "2"}, None, 2),
        ({"ALPS_APP_PE": "2"}, None, 3),
        ({"PMIX_RANK": "0"}, None, 1),
        # With one daemon and one rank on each of two nodes of an allocation.
        ({"OMPI_COMM_WORLD_SIZE": "2", "PMIX_RANK": "0", **SLURM}, 2, 2),
        ({"PMI_SIZE": "2", "PMI_RANK": "0", "MPI_LOCALNRANKS": "1", **SLURM}, 2, 2),
        ({"FLUX_TASK_RANK": "0", "FLUX_JOB_SIZE": "2", **SLURM}, 2, 2),
        ({"PMIX_RANK": "0", "PMIX_NAMESPACE": "prte-host0-1@1", **SLURM}, None, 1),
        ({"PMI_SIZE": "8", **SLURM}, 8, 8),
    ],
)
def test_ranks_of_an_mpi_launcher(environ, size, min_size):
    launch = launchers.several_ranks(environ)
    assert (launch.size, launch.min_size) == (size, min_size)
    assert not slurm.is_several_tasks(environ)
    assert not any(engine.problem for engine in engines.engines(environ))
    assert launchers.several_ranks(environ | INDEPENDENT) is None


@pytest.mark.parametrize(
    ("environ", "is_of_srun"),
    [
        ({}, False),
        ({"PMI_SIZE": "many"}, False),
        ({"MP_PROCS": "4"}, False),
        ({"OMPI_COMM_WORLD_SIZE": "1", **SLURM}, False),
        ({"PMIX_RANK": "0", **SLURM, "SLURM_STEP_NUM_TASKS": "1"}, False),
        ({"PMI_SIZE": "2", "PMI_RANK": "0", **SLURM}, True),
        ({"PMIX_RANK": "0", "PMIX_NAMESPACE": "slurm.pmix.7.0", **SLURM}, True),
        ({"PALS_RANKID": "0", **SLURM}, True),
        (SLURM | INDEPENDENT, False),
    ],
)
def test_processes_that_need_no_mpi(environ, is_of_srun):
    assert launchers.several_ranks(environ) is None
    assert slurm.is_several_tasks(environ) == is_of_srun


def records(*places):
    return [
        {
            "node": host,
            "host": host,
            "port": 2000 + rank,
            "gpus": gpus,
            "secret": f"of {rank}",
            "variables": [],
        }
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


def test_a_secret_that_reaches_one_host_names_the_option(monkeypatch):
    reports = records(("a", None), ("b", None))
    reports[0]["variables"] = ["TFDIST_EXT_CLUSTER_SECRET"]
    monkeypatch.setattr(mpirun, "current", mpirun.plan_job(1, reports, launchers.OPEN_MPI))
    with pytest.raises(
        errors.AuthenticationError, match=r"not on rank 1 \(b\).*-x TFDIST_EXT_CLUSTER_SECRET"
    ):
        backends.protection("mpi", mpirun.current.cluster, None, insecure=True)
    assert backends.protection("mpi", mpirun.current.cluster, "argument", insecure=True) == (
        "argument",
        False,
    )


@pytest.mark.parametrize("environ", [{"PMI_SIZE": "2"}, {"PALS_RANKID": "1"}, {"PMIX_RANK": "1"}])
def test_without_mpi4py_ranks_do_not_train_alone(monkeypatch, environ):
    monkeypatch.setitem(sys.modules, "mpi4py", None)
    with pytest.raises(ImportError, match="started by mpirun.*pip install mpi4py"):
        cluster.resolve(environ=environ)


def test_a_first_rank_that_may_be_alone_warns_once(monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "mpi4py", None)
    with mock.patch.dict(os.environ, PMIX_RANK="0"):
        for _ in range(2):
            assert resolver.resolve_workers(None, False, 1.0).world_size == 1
    assert caplog.text.count("may have started further ranks") == 1


@pytest.mark.parametrize(
    ("environ", "given", "words"),
    [
        ({"WORLD_SIZE": "4", "RANK": "0"}, None, "WORLD_SIZE=4"),
        ({"HOROVOD_SIZE": "2"}, None, "HOROVOD_SIZE=2"),
        ({"SOME_TASK_RANK": "1"}, None, "SOME_TASK_RANK=1"),
        ({"PMI_SIZE": "2"}, cluster.ClusterSpecification(), "`cluster_resolver` specifies only one"),
        (SLURM, cluster.ClusterSpecification(), "srun has started several tasks"),
        (SLURM | ONE_TASK, None, "TF_CONFIG specifies only one"),
        (SLURM | ONE_TASK | SHELL | {"SLURM_TASK_PID": "own"}, None, "TF_CONFIG specifies only one"),
    ],
)
def test_training_alone_under_a_launcher_is_an_error(monkeypatch, environ, given, words):
    monkeypatch.setitem(sys.modules, "mpi4py", None)
    environ = {name: str(os.getpid()) if text == "own" else text for name, text in environ.items()}
    with mock.patch.dict(os.environ, environ | INDEPENDENT):
        assert resolver.resolve_workers(given, False, 1.0).world_size == 1
    message = f"{words}.*TFDIST_EXT_INDEPENDENT_TASKS=1"
    with mock.patch.dict(os.environ, environ), pytest.raises(errors.ClusterSpecError, match=message):
        resolver.resolve_workers(given, False, 1.0)
    if given is None:
        with pytest.raises(errors.ClusterSpecError, match=message):
            resolver.from_environment(environ)


@pytest.mark.parametrize("other", ["evaluator", "ps"])
def test_one_worker_beside_other_tasks_of_srun_is_not_alone(other):
    step = {"SLURM_STEP_NODELIST": "n", "SLURM_STEP_TASKS_PER_NODE": "2"}
    with mock.patch.dict(os.environ, SLURM | step, TFDIST_EXT_SLURM_JOBS=f"worker=1,{other}=1"):
        assert resolver.resolve_workers(None, False, 1.0).world_size == 1


def test_unrelated_variables_are_no_launcher():
    launchers.reject_separate_copies({"LORA_RANK": "8", "RANK": "8", "WORLD_SIZE": "1", "LOCAL_RANK": "0"})


@pytest.mark.parametrize("environ", [{"PMI_SIZE": "2"}, SLURM, {"WORLD_SIZE": "2"}])
def test_several_copies_of_the_local_launcher_are_an_error(capfd, environ):
    with mock.patch.dict(os.environ, environ), pytest.raises(SystemExit, match="2"):
        run.main(["--workers", "1", "--", "true"])
    assert "would train a separate model" in capfd.readouterr().err


@pytest.mark.parametrize("environ", [INDEPENDENT, SHELL])
def test_the_local_launcher_runs_in_a_sweep_or_in_a_shell_of_srun(environ):
    with mock.patch.dict(os.environ, SLURM | environ):
        assert run.main(["--workers", "1", "--", "true"]) == 0


def bound(*masks, num_available=8, is_chosen=False):
    bindings = [
        {"cpus": list(mask), "num_available": num_available, "is_chosen": is_chosen} for mask in masks
    ]
    return [{"node": "a", "host": "a", "binding": binding} for binding in bindings]


@pytest.mark.parametrize(
    ("reports", "shares", "warns"),
    [
        (bound(range(8), range(8)), [4, 4], False),
        (bound(*[range(8)] * 9), [1] * 9, False),
        (bound(range(8), range(8), num_available=4), [2, 2], False),
        (bound(range(4), range(4, 8), range(4), range(4, 8)), [2] * 4, False),
        (bound(range(6), range(6, 8), is_chosen=True), [6, 2], False),
        (bound([0], [1], num_available=3), [1, 1], False),
        (bound([0], [1], is_chosen=True), [1, 1], False),
        (bound([0], [1]), [1, 1], True),
        (bound(range(4)), [4], True),
    ],
)
def test_shares_of_the_cpus(reports, shares, warns):
    plans = [mpirun.plan_cpus(rank, reports, launchers.OPEN_MPI) for rank in range(len(reports))]
    assert [share for share, _ in plans] == shares
    assert ("`--bind-to none`" in (plans[0][1] or "")) == warns


@pytest.mark.parametrize(("users", "expected"), [("", "2"), ("7", "7")])
def test_threads_that_have_started_are_a_warning(monkeypatch, caplog, users, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(8)), raising=False)
    monkeypatch.setattr(rank_cpus, "_has_default_threads", lambda: True)
    with mock.patch.dict(os.environ, TF_NUM_INTRAOP_THREADS=users):
        rank_cpus.use_threads(2, launchers.OPEN_MPI, warns=True)
        assert os.environ["TF_NUM_INTRAOP_THREADS"] == expected
    assert ("`-x TF_NUM_INTRAOP_THREADS=2`" in caplog.text) == (not users)


@pytest.mark.parametrize(
    ("is_shared", "granted", "outcome"),
    [(False, 0, "error"), (False, 1, ""), (True, 1, "error"), (True, 2, "warning"), (True, 3, "")],
)
def test_the_granted_thread_level_is_checked(caplog, is_shared, granted, outcome):
    mpi = types.SimpleNamespace(
        THREAD_FUNNELED=1,
        THREAD_SERIALIZED=2,
        COMM_WORLD=types.SimpleNamespace(rank=0),
        Is_initialized=lambda: False,
        Query_thread=lambda: granted,
    )
    with mock.patch("threading.Thread"):
        session = mpi_session.Session(mpi, is_shared=is_shared)
    if outcome == "error":
        with pytest.raises(RuntimeError, match="without thread support"):
            session._check_thread_level(2 + is_shared)
    else:
        session._check_thread_level(2 + is_shared)
    assert ("without MPI_THREAD_MULTIPLE" in caplog.text) == (outcome == "warning")
