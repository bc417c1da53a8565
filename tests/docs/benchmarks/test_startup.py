"""The startup benchmark runs on a small model and writes its fields."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes


@pytest.mark.full
def test_a_toy_run(tmp_path):
    path = tmp_path / "results.json"
    command = [sys.executable, "-m", "benchmarks.startup", "--models", "simclr", "--json", str(path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800)
    assert done.returncode == 0, done.stderr[-2000:]
    results = json.loads(path.read_text())["results"]
    assert [result["layout"] for result in results] == ["keras", "workers", "servers"]
    for result in results:
        for key in ("cpu_seconds", "wall_seconds", "peak_bytes"):
            assert result["ratios"][key] == result[key] / results[0][key] > 0
