"""`tfdist-ext train` prints its first line before any process imports TensorFlow."""

import json
import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes
ONE_TASK = {"cluster": {"worker": ["127.0.0.1:1"]}, "task": {"type": "worker", "index": 0}}


@pytest.mark.parametrize(
    ("flags", "variables", "expected"),
    [
        ("--workers 2", {}, "starting 2 workers"),
        ("--workers 1 --ps 1", {}, "starting 1 worker and 1 parameter server"),
        ("", {"TF_CONFIG": json.dumps(ONE_TASK)}, "starting worker:0"),
    ],
)
def test_the_first_line_needs_no_tensorflow(tmp_path, flags, variables, expected):
    # Importing either ends the task, before it could open a connection.
    for name in "tensorflow", "keras":
        (tmp_path / f"{name}.py").write_text("import os; os._exit(7)")
    (tmp_path / "train.py").write_text("import keras")
    done = subprocess.run(
        [sys.executable, "-m", "tfdist_ext._src.tools.launch.commands.train", *flags.split(), "train.py"],
        cwd=tmp_path,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.stderr.splitlines()[0] == f"[tfdist-ext] {expected}"
    assert done.returncode == 7
