"""Without protected traffic, the cluster secret keeps the tasks of two jobs apart."""

import json
import signal
import socket
import subprocess
import sys

import pytest
import tensorflow as tf

from tests.cluster import processes
from tests.collectives.groups import free_addresses
from tests.parameter_server.jobs.scheduled_job import Job
from tfdist_ext import errors
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.servers import control, job_check
from tfdist_ext._src.cluster.servers.reachability import wait_for_tasks
from tfdist_ext.cluster import ClusterSpecification, Task

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

FIRST, SECOND = "the secret of the first job", "the secret of the second job"


@pytest.mark.parametrize(
    ("of_server", "of_chief", "words"),
    [
        (FIRST, SECOND, "has a different cluster secret than chief:0"),
        (FIRST, "", "has a cluster secret, but chief:0 has none"),
        ("", SECOND, "has no cluster secret, but chief:0 has one"),
    ],
)
def test_a_task_refuses_every_command_of_another_job(monkeypatch, of_server, of_chief, words):
    heard = []
    monkeypatch.setenv(environment.CLUSTER_SECRET, of_server)
    server, own_id = control.Control(Task("ps", 0), heard.append), control._job_id()
    monkeypatch.setenv(environment.CLUSTER_SECRET, of_chief)
    for name in (control.LEAVING, control.RELEASE, control.ABOUT_STOP, control.PING, control.IDENTIFY):
        answer = json.loads(server(json.dumps({"command": name, "job": control._job_id()})))
        with pytest.raises(errors.AuthenticationError, match=f"ps:0 {words}"):
            control.require_same_job(answer, "ps:0", "chief:0")
    assert not heard
    server(json.dumps({"command": control.LEAVING, "job": own_id}))
    assert heard == [control.ShutdownNotice()]


def test_a_chief_compares_secrets_with_a_real_server(monkeypatch):
    with processes.Job(chief=1, ps=1) as job:
        job.start("ps", cluster_secret=FIRST)
        chief = job.specification("chief")
        wait_for_tasks(chief, timeout_seconds=processes.DEADLINE_SECONDS)
        monkeypatch.setenv(environment.CLUSTER_SECRET, SECOND)
        with pytest.raises(errors.AuthenticationError, match=f"ps:0 at {job.jobs['ps'][0]} has a different"):
            job_check.check_all_tasks(chief, processes.DEADLINE_SECONDS)
        monkeypatch.setenv(environment.CLUSTER_SECRET, FIRST)
        job_check.check_all_tasks(chief, processes.DEADLINE_SECONDS)


_PLAIN_SERVER = """
import sys
import tensorflow as tf
from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster.servers import control
from tfdist_ext._src.cluster.security import listeners
assert control.ask(sys.argv[1], control.IDENTIFY, 0.2) is None
# The chief still has to configure its GPUs.
assert not compat.is_context_initialized()
with listeners.starting(sys.argv[1:], sys.argv[1:]):
    server = tf.distribute.Server({"ps": [sys.argv[1]]})
assert control.ask(sys.argv[1], control.IDENTIFY, 120) == {}
"""


@pytest.mark.full
def test_a_request_leaves_tensorflow_uninitialized_and_accepts_a_plain_server():
    subprocess.run([sys.executable, "-c", _PLAIN_SERVER, *free_addresses(1)], check=True, timeout=300)


@pytest.mark.filterwarnings("error::pytest.PytestUnhandledThreadExceptionWarning")
def test_a_task_that_restarts_during_a_request_causes_no_traceback(monkeypatch):
    def abort(*arguments):
        raise tf.errors.AbortedError(None, None, "Session is not found.")

    monkeypatch.setattr(tf.compat.v1.Session, "run", abort)
    monkeypatch.setattr(tf.compat.v1.Session, "close", abort)
    assert control.ask(free_addresses(1)[0], control.IDENTIFY, processes.DEADLINE_SECONDS) is None


def test_a_task_that_does_not_respond_does_not_pass(monkeypatch):
    monkeypatch.setattr(job_check, "_ATTEMPT_SECONDS", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        jobs = {"chief": free_addresses(1), "ps": [f"127.0.0.1:{silent.getsockname()[1]}"]}
        with pytest.raises(errors.StartupTimeoutError, match="ps:0 at .* did not respond"):
            job_check.check_all_tasks(ClusterSpecification.from_jobs(jobs, task=Task("chief", 0)), 0.5)


def second_job(directory, first, **jobs):
    """Returns a job with another secret, whose tasks have not started and have the first job's addresses by default."""
    directory.mkdir()
    tasks = ["chief:0", "worker:0", "worker:1", "ps:0"]
    second = Job(directory, variables={environment.CLUSTER_SECRET: SECOND}, late=tasks)
    second._jobs = first._jobs | jobs
    return second


@pytest.mark.full
def test_a_foreign_chief_and_a_foreign_worker_fail_and_the_first_job_finishes(tmp_path):
    with Job(tmp_path, variables={environment.CLUSTER_SECRET: FIRST}) as first:
        first.read("step")
        for task, own in (
            ("chief:0", {"chief": free_addresses(1)}),
            ("worker:0", {"worker": free_addresses(2)}),
        ):
            with second_job(tmp_path / task, first, **own) as second:
                second.start(task)
                assert second.exit_code(task) == 1
                assert f"has a different cluster secret than {task}" in second.log(task)
                assert "AuthenticationError" in second.log(task)
        first.finish()
        assert set(first.exit_codes().values()) == {0}
        assert "ps:0 refused a request from a task with another cluster secret" in first.log("ps:0")


@pytest.mark.full
def test_a_foreign_worker_at_the_address_of_a_lost_one_is_left_alone(tmp_path):
    with Job(tmp_path, variables={environment.CLUSTER_SECRET: FIRST}) as first:
        first.read("step")
        first.evict("worker:1")
        with second_job(tmp_path / "second", first, chief=free_addresses(1), ps=free_addresses(1)) as second:
            second.start("worker:1")
            assert "worker:1 at" in first.read("WARNING:absl:Not reconnecting:")
            first.finish()
            assert first.exit_code("chief:0") == first.exit_code("worker:0") == 0
            assert "worker_returned" not in first.log()
            second.signal(signal.SIGTERM, "worker:1")
            assert second.exit_code("worker:1") == 143
