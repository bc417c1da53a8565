"""The pods of `tfdist-ext manifest kubernetes` train under the real Job controller, and recover from lost peers."""

import pytest

from examples.crash_and_resume import compare
from tests.processes.engines import control_plane
from tests.processes.engines.kubernetes_cluster import KubernetesCluster

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]
SERVERS = ["--workers", "2", "--ps", "1"]
ELASTIC_PROGRAM = ["--", "python", "-m", "tests.processes.launch.elastic_program"]


@pytest.fixture(scope="module")
def cluster():
    if reason := control_plane.why_not():
        pytest.skip(reason)
    with KubernetesCluster() as started:
        yield started


@pytest.fixture
def job(cluster, preloaded_python):
    with cluster.namespace() as namespace:
        yield namespace


def test_a_job_that_loses_a_node_in_mid_epoch_ends_with_the_same_bits(job, tmp_path):
    (whole, _) = compare.results(2, str(tmp_path / "whole"))
    losses = tmp_path / "losses"
    options = ["--directory", str(tmp_path / "pods"), "--losses", str(losses)]
    job.apply("--workers", "2", "--", "python", "-m", "examples.crash_and_resume.main", *options)
    for task in ("worker:0", "worker:1"):
        job.wait_for("starting from step 0", task)
    assert job.pod("worker:0").is_ready()
    job.until(lambda: losses.exists() and len(losses.read_text().splitlines()) >= 70)
    job.pod("worker:1").lose()
    assert job.wait() == {"train-worker": "Complete"}
    first, _ = job.pods("worker:0")
    assert "worker:1" in first.output
    for task in ("worker:0", "worker:1"):
        lines = job.output(task).splitlines()
        assert "".join(f"{line} " for line in lines if line.startswith(("weights", "each example"))) == whole


def test_a_worker_that_is_still_pending_when_the_chief_finishes_is_removed(job, tmp_path):
    job.apply(*SERVERS, "--", "python", "-m", "tests.processes.lab.job", str(tmp_path))
    job.wait_for("at evaluation", "chief:0")
    job.kubelet.can_schedule = lambda task: False
    job.pod("worker:1").lose()
    assert set(job.wait().values()) == {"Complete"}
    assert job.codes() == {"chief:0": [0], "ps:0": [0], "worker:0": [0], "worker:1": [137]}
    assert "each row was applied 2.0 times" in job.output("chief:0")


def test_the_only_worker_exits_when_it_restarts_after_the_end_of_the_job(job, tmp_path):
    program = (
        "import os, sys, time, tfdist_ext\n"
        "tfdist_ext.ParameterServerStrategy()\n"
        "print('trained')\n"
        "while not os.path.exists(sys.argv[1]): time.sleep(0.05)\n"
    )
    command = ["python", "-c", program, str(tmp_path / "end")]
    job.apply("--workers", "1", "--ps", "1", "--volume", f"claim:{tmp_path}", "--", *command)
    job.wait_for("trained", "chief:0")
    job.kubelet.can_schedule = lambda task: job.codes()["chief:0"] == [0]
    job.pod("worker:0").lose()
    (tmp_path / "end").touch()
    assert set(job.wait().values()) == {"Complete"}
    assert job.codes() == {"chief:0": [0], "ps:0": [0], "worker:0": [137, 0]}


def test_an_elastic_pod_restarts_alone_and_rejoins(job, tmp_path):
    job.apply("--elastic", "2:3", "--volume", f"claim:{tmp_path}", *ELASTIC_PROGRAM, str(tmp_path), "rejoin")
    assert job.wait() == {"train-worker": "Complete"}
    assert job.codes() == {"worker:0": [137, 0], "worker:1": [0], "worker:2": [0]}
    assert '"counts": [3.0]' in job.output("worker:0")


def test_an_elastic_pod_that_returns_after_the_end_lets_the_job_complete(job, tmp_path):
    job.kubelet.can_schedule = lambda task: task != "worker:0" or job.codes().get("worker:1") == [0]
    job.apply("--elastic", "2:3", "--volume", f"claim:{tmp_path}", *ELASTIC_PROGRAM, str(tmp_path), "none")
    assert job.wait() == {"train-worker": "Complete"}
    assert job.codes() == {"worker:0": [0], "worker:1": [0], "worker:2": [0]}
    assert "counts" not in job.output("worker:0")


@pytest.mark.parametrize(("code", "num_starts"), [(127, 1), (1, 2)])
def test_an_invalid_command_fails_the_job_at_once_and_a_crash_after_its_restarts(job, code, num_starts):
    job.apply("--workers", "1", "--max-restarts", "1", "--", "sh", "-c", f"exit {code}")
    assert job.wait() == {"train-worker": "Failed"}
    assert job.codes() == {"worker:0": [code] * num_starts}
