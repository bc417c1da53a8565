"""A task of `tfdist-ext train` that cannot start has the right exit code, and a remedy that needs no code."""

import json
import subprocess
import sys

import pytest

from tests.collectives.groups import DEADLINE_SECONDS, free_addresses
from tfdist_ext._src.cluster import environment

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]


def first_worker(directory, addresses, **variables):
    (directory / "train.py").write_text("import keras\n")
    config = json.dumps({"cluster": {"worker": addresses}, "task": {"type": "worker", "index": 0}})
    return subprocess.run(
        [sys.executable, "-m", "tfdist_ext._src.tools.launch.commands.train", str(directory / "train.py")],
        env={**environment.inherited(), "TF_CONFIG": config, "PYTHONHASHSEED": "0", **variables},
        capture_output=True,
        text=True,
        timeout=DEADLINE_SECONDS,
        check=False,
    )


def test_a_startup_timeout_exits_with_83(tmp_path):
    done = first_worker(tmp_path, free_addresses(2), **{environment.START_TIMEOUT: "0.5"})
    assert done.returncode == 83 and "StartupTimeoutError: worker:1 at" in done.stderr, done.stderr


@pytest.mark.full
@pytest.mark.parametrize("all_reduce", ["ring", "tensorflow"])
def test_a_missing_secret_names_only_variables(tmp_path, all_reduce):
    # The error precedes any connection to these addresses.
    done = first_worker(tmp_path, ["192.0.2.1:2222", "192.0.2.2:2222"], TFDIST_EXT_ALL_REDUCE=all_reduce)
    assert done.returncode == 1 and f"set {environment.TRUSTED_NETWORK}=1" in done.stderr, done.stderr
    assert not any(argument in done.stderr for argument in ("insecure", "cluster_secret", "all_reduce="))
