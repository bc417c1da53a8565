"""The memory benchmark runs at toy size and reports every task."""

import json
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]


@pytest.mark.parametrize(("family", "owner"), [("workers", "worker"), ("ps", "ps")])
def test_a_toy_run(tmp_path, family, owner):
    path = tmp_path / "results.json"
    options = f"--gigabytes 0.02 --shards 2 --restart-shards 1 --families {family}".split()
    command = [sys.executable, "-m", "benchmarks.table_memory", *options, "--json", str(path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    results = json.loads(path.read_text())["results"]
    assert {result["job"] for result in results} == {"training", "restart", "evaluator"}
    assert {result["task"] for result in results if result["own_mib"]} == {f"{owner}:0", f"{owner}:1"}
