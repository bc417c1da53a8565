"""The phases recorded for parameter server training enclose the work that they are named after.

`tests/tools/diagnostics` tests the analysis on recorded times, and `benchmarks.timing_accuracy` measures accuracy.
"""

import pytest

from tests.parameter_server.in_process import diagnostics_programs as programs
from tests.support import timestamps
from tests.support.tiers import short

pytestmark = pytest.mark.processes


def check_each_contains_a_stamp(intervals, path):
    stamps = timestamps.read(path)
    for began, ended in intervals:
        assert any(timestamps.in_order(began, stamp, ended) for stamp in stamps), (began, ended, stamps)


def check_computes(found, path, passes_per_push):
    assert found["counts"].keys() == {"worker:0", "worker:1"} and sum(found["counts"].values()) == 12
    for task, count in found["counts"].items():
        intervals = found["computes"][task]
        assert len(intervals) == count * passes_per_push
        check_each_contains_a_stamp(intervals, path)
        # The split is computed from the same readings; float64 rounds Unix times to less than a microsecond.
        mean = sum(ended - began for began, ended in intervals) / count
        assert found["mean_compute"][task] == pytest.approx(mean, abs=1e-6)
        assert task in found["text"]


@pytest.mark.parametrize("policy", short(["asynchronous"], ["asynchronous", "bounded 4", "synchronous"]))
def test_forward_passes_and_updates_run_within_their_phases(chief, tmp_path, policy):
    found = chief(programs.recorded_phases, directory=str(tmp_path), policy=policy, num_batches=12)
    check_computes(found, tmp_path / "compute", passes_per_push=1)
    assert len(found["applies"]) == (6 if policy == "synchronous" else 12)
    check_each_contains_a_stamp(found["applies"], tmp_path / "apply")
    assert found["timed_sends"] == found["sent"]


@pytest.mark.full
def test_both_halves_of_a_push_are_timed(chief, tmp_path):
    """Dice needs the rows of the whole step, so that each worker computes its batch twice."""
    found = chief(
        programs.recorded_phases, directory=str(tmp_path), policy="synchronous", num_batches=12, loss="dice"
    )
    check_computes(found, tmp_path / "compute", passes_per_push=2)
