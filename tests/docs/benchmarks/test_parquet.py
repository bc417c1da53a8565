"""The Parquet benchmark runs at toy size, and reports every reader and file."""

import json
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]


def test_a_toy_run(tmp_path):
    path = tmp_path / "results.json"
    command = [sys.executable, "-m", "benchmarks.parquet", "--rows=1000", "--rounds=2", f"--json={path}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    results = json.loads(path.read_text())["results"]
    assert [len(result["speedups"]) for result in results[:6]] == [2] * 6
    assert results[0]["speedups"] == [1, 1]
    assert [result["rows"] for result in results[6:]] == [1000, 1000, 10_000, 10_000]
