"""The model parallelism benchmark runs, and all of its runs train the same model."""

import json

import pytest

from benchmarks.model_parallel import __main__ as benchmark

pytestmark = pytest.mark.processes


@pytest.mark.full
def test_toy_size(tmp_path):
    path, runs = tmp_path / "rows.json", ["sharded", "tensor", "pipeline"]
    benchmark.main(["--width=16", "--blocks=2", "--steps=1", f"--json={path}", "--runs", *runs])
    plain, *rows = json.loads(path.read_text())["results"]
    assert [row["run"] for row in rows] == runs
    for row in rows:
        assert row["loss_difference"] < 1e-4  # Two steps in float32.
        assert row["speedups"] == [plain["seconds"] / row["seconds"]]
        assert row["optimizer_bytes"] < plain["optimizer_bytes"]
        assert row["estimate"]["optimizer_bytes"] in [
            worker["optimizer_bytes"] for worker in row["steps"][-1]
        ]
    assert 0 < rows[-1]["bubble"] < 1


def test_bubble_of_equal_stages():
    # Three micro-batches with passes of 1 s and 2 s on two stages: (p-1)/(m+p-1) = 1/4.
    stages = [{"began": 0, "ended": 12, "busy_seconds": 9}, {"began": 1, "ended": 10, "busy_seconds": 9}]
    assert benchmark.bubble(stages) == 0.25
