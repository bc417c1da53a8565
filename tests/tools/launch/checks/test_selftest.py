"""`tfdist-ext selftest` passes on working clusters, also behind a proxy, and names the check that fails."""

import os
import socket
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]
COMMAND = [sys.executable, "-m", "tfdist_ext"]
WRONG_GRADIENTS = """
import sys
from tfdist_ext._src.step.keras import optimizers
from tfdist_ext._src.tools.launch.checks import selftest
apply = optimizers.apply
optimizers.apply = lambda optimizer, grads, *rest, **named: apply(optimizer, [2 * g for g in grads], *rest, **named)
sys.exit(selftest.main([]))
"""


def run(*arguments, **variables):
    environment = {**os.environ, **variables}
    done = subprocess.run(
        [*COMMAND, *arguments], capture_output=True, text=True, timeout=600, env=environment
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("tasks", "flags", "bandwidth"),
    [
        pytest.param("--workers 2", "", "over 2 replicas", marks=pytest.mark.full),
        ("--workers 2", "--all-reduce tensorflow", "over 2 replicas"),
        pytest.param("--chief --workers 2 --ps 1 --evaluator", "", "from a server", marks=pytest.mark.full),
    ],
)
def test_a_working_cluster_passes_behind_a_proxy_that_refuses_everything(tasks, flags, bandwidth, tmp_path):
    (tmp_path / "unrelated").touch()
    selftest = [*COMMAND, "selftest", "--megabytes", "1", "--directory", str(tmp_path), *flags.split()]
    with socket.socket() as proxy:
        proxy.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        code, output = run(
            "run", *tasks.split(), "--", *selftest, http_proxy=url, https_proxy=url, no_proxy="other"
        )
    assert code == 0, output
    for text in (
        "worker:1 CPU:0",
        "worker:1 ran on CPU\n",
        bandwidth,
        "5 steps equal",
        "step 3 of 5",
        "differ by 0\n",
        "all checks passed",
    ):
        assert text in output, output
    assert "WARNING:absl" not in output, output
    assert os.listdir(tmp_path) == ["unrelated"]


@pytest.mark.full
def test_an_unusable_directory_fails(tmp_path):
    (tmp_path / "file").touch()
    code, output = run("selftest", "--directory", str(tmp_path / "file"))
    assert code == 1 and "checkpoint   FAILED" in output, output


@pytest.mark.full
def test_wrong_gradients_fail():
    code, output = run("run", "--", sys.executable, "-c", WRONG_GRADIENTS)
    assert code == 1 and "equality     FAILED: NOT equivalent" in output, output
