"""Tasks that run different versions of the package stop with an error that names both versions."""

import subprocess
import sys
import threading
from unittest import mock

import pytest
import tensorflow as tf

import tfdist_ext
from tests.cluster.processes import environment_of_a_task
from tfdist_ext._src.base import package
from tfdist_ext._src.cluster.servers import task_versions
from tfdist_ext.cluster import Task

pytestmark = pytest.mark.processes
CHIEF, PS, WORKER = Task("chief", 0), Task("ps", 0), Task("worker", 0)
SERVER_SCRIPT = """
import tfdist_ext
from tfdist_ext._src.base import package

if tfdist_ext.cluster.resolve().task.type == "worker":
    package.VERSION = "9.9.9"
tfdist_ext.ParameterServerStrategy()
"""


def mismatch(first, second, version):
    return (
        f"Tasks {first} and {second} differ in tfdist_ext_version: '{tfdist_ext.__version__}' on {first}, "
        f"'{version}' on {second}. Install the same version of tfdist_ext on every machine."
    )


def start_as(version):
    with (
        mock.patch.object(package, "VERSION", version),
        pytest.raises(tfdist_ext.ConfigurationMismatchError) as caught,
    ):
        tfdist_ext.MultiWorkerMirroredStrategy()
    return str(caught.value)


def test_synchronous_workers(worker_pool):
    messages = worker_pool.run(
        start_as, per_worker=[{"version": tfdist_ext.__version__}, {"version": "0.2.0"}]
    )
    assert messages == [mismatch("worker:0", "worker:1", "0.2.0")] * 2


@pytest.mark.usefixtures("preloaded_python")
def test_parameter_servers(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(SERVER_SCRIPT)
    launcher = "-m tfdist_ext run --chief --workers 1 --ps 1 --".split()
    done = subprocess.run(
        [sys.executable, *launcher, sys.executable, str(script)],
        env=environment_of_a_task(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=180,
    )
    assert done.returncode != 0
    assert f"ConfigurationMismatchError: {mismatch(CHIEF, WORKER, '9.9.9')}" in done.stderr


def test_a_task_that_reports_no_version_is_refused():
    with pytest.raises(tfdist_ext.ConfigurationMismatchError) as caught:
        task_versions.check_task_versions(CHIEF, [PS], lambda task: {"task": str(task)})
    assert str(caught.value) == mismatch(CHIEF, PS, "unknown")


def test_a_plain_tensorflow_server_is_accepted(caplog):
    ping = mock.Mock(side_effect=tf.errors.InvalidArgumentError(None, None, "Unknown token."))
    task_versions.check_task_versions(CHIEF, [PS], ping)
    assert ping.call_args_list == [mock.call(PS)] and not caplog.text


def test_tasks_that_fail_or_hang_are_named_in_a_warning(caplog):
    checked = threading.Event()

    def ping(task):
        if task == WORKER:
            checked.wait()
        raise tf.errors.UnavailableError(None, None, "The task is gone.")

    task_versions.check_task_versions(CHIEF, [PS, WORKER], ping, timeout_seconds=0.1)
    checked.set()
    assert "Could not check the version of tfdist_ext on ps:0, worker:0." in caplog.text
