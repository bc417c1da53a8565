"""The export benchmark runs at toy size, and its exports have the size and the error of their dtypes."""

import json
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]


def test_a_toy_run(tmp_path):
    path = tmp_path / "results.json"
    command = [sys.executable, "-m", "benchmarks.export", "--gigabytes=0.02", "--shards=2", f"--json={path}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    float32, float16, int8 = json.loads(path.read_text())["results"].values()
    # A row has 256, 128 or 64 + 4 bytes. The graph adds less than 1% to the 20 MiB.
    for result, ratio in ((float16, 0.5), (int8, 68 / 256)):
        assert result["size_mib"] / float32["size_mib"] == pytest.approx(ratio, abs=0.01)
    # Half a step: float16 has 11 significant bits, and int8 127 steps.
    assert float32["error"] == 0 < float16["error"] <= 2**-11 < int8["error"] <= 0.5001 / 127
