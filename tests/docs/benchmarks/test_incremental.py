"""The benchmark of incremental checkpoints runs at toy size."""

import json
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]


def test_a_toy_run(tmp_path):
    path = tmp_path / "results.json"
    options = f"--gigabytes 0.05 --shards 2 --saves 1 --json {path}".split()
    command = [sys.executable, "-m", "benchmarks.incremental", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    results = json.loads(path.read_text())
    assert list(results) == ["workers", "ps"]
    for result in results.values():
        assert 0.01 < result["incremental"]["num_bytes"] / result["full"]["num_bytes"] < 0.02
