"""The elastic benchmark runs, and an undisturbed elastic step sends no additional message."""

import json

import pytest

from benchmarks import elastic as benchmark

pytestmark = pytest.mark.processes


@pytest.mark.full
def test_one_workload(tmp_path, preloaded_python):
    benchmark.main(["--workloads", "jpeg", "--kill-step", "14", f"--json={tmp_path / 'rows.json'}"])
    (row,) = json.loads((tmp_path / "rows.json").read_text())["results"]
    # One all-reduce of a small model is one message to each of the two other workers.
    assert row["elastic"]["messages_per_step"] == 2 <= row["restart"]["messages_per_step"]


def test_recovery_ends_with_the_first_step_after_the_one_that_preceded_the_kill():
    steps = [{"step": step, "at": 2.0 * step, "messages": 3 * step} for step in range(1, 11)]
    restarted = [{"step": 3, "at": 50.0, "messages": 0}, {"step": 4, "at": 53.0, "messages": 3}]
    assert benchmark.summarize([*steps, *restarted], killed_at=19.5, kill_step=10) == {
        "step_seconds": 2.0,
        "messages_per_step": 3.0,
        "recovery_seconds": 30.5,
        "longest_later_step_seconds": 3.0,
    }
