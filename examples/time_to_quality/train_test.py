"""With a slow worker every policy reaches the log-loss of one device, and the command reports it."""

import json
import pathlib
import re
import subprocess
import sys

import pytest

from examples.click_ranking.train import MARGIN

pytestmark = pytest.mark.usefixtures("preloaded_python")


def run(folder, *flags):
    places = ["--json", str(folder / "results.json"), "--plot", str(folder / "plot.png")]
    done = subprocess.run(
        [sys.executable, "-m", "examples.time_to_quality.main", *flags, *places],
        cwd=pathlib.Path(__file__).parents[2],
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert (folder / "plot.png").read_bytes()[:4] == b"\x89PNG"
    return json.loads((folder / "results.json").read_text()), done.stdout


@pytest.mark.full
def test_every_policy_reaches_the_log_loss_of_one_device(tmp_path):
    """A quarter of the rows that the README's margin was measured on: fewer rows leave all policies closer together."""
    results, printed = run(
        tmp_path,
        *"--pushes 240 --delay-ms 4 --slow-worker 10x --measure-every 1 --seeds 1".split(),
        *["--policies", "divided", "synchronous", "backup", "bounded 16", "asynchronous"],
    )
    runs = {one["label"]: one for one in results["runs"]}
    assert all(f"| {label} " in printed for label in runs)
    final = {policy: one["curve"][-1][-1] for policy, one in runs.items()}
    one_device = final.pop("one device")
    assert results["target"] == one_device + MARGIN
    for policy, loss in final.items():
        assert abs(loss - one_device) < MARGIN, policy
    for policy, pushes_per_step in (("divided", 1), ("synchronous", 4), ("backup", 3), ("asynchronous", 1)):
        assert runs[policy]["curve"][-1][1] == 240 / pushes_per_step
    totals = {policy: runs[policy]["statistics"]["total"] for policy in final}
    assert all(total["rows_applied"] == 240 * 64 for total in totals.values())
    assert final["divided"] == pytest.approx(one_device, abs=1e-3)
    assert 2.5 * runs["divided"]["curve"][-1][0] < runs["one device"]["curve"][-1][0]
    assert totals["synchronous"]["age_max"] == totals["backup"]["age_max"] == 0
    assert totals["bounded 16"]["age_max"] <= 16
    assert totals["backup"]["dropped"] > 0
    assert all(totals[policy]["dropped"] == 0 for policy in ("synchronous", "bounded 16", "asynchronous"))
    applied = {
        policy: [worker["applied"] for worker in runs[policy]["statistics"]["workers"].values()]
        for policy in final
    }
    # All wait for the slow worker in each of the 60 steps.
    assert applied["synchronous"] == [60] * 4
    assert sum(applied["asynchronous"]) == 240


@pytest.mark.full
def test_a_launched_job_ends_at_the_loss_of_the_comparison(tmp_path):
    results, _ = run(tmp_path, *"--workers 2 --pushes 12 --seeds 1 --policies divided".split())
    launcher = "-m tfdist_ext run --chief --workers 2 --ps 1 --".split()
    program = "-m examples.time_to_quality.main --train divided --pushes 12".split()
    command = [sys.executable, *launcher, sys.executable, *program]
    printed = subprocess.check_output(command, cwd=pathlib.Path(__file__).parents[2], text=True, timeout=600)
    loss = float(re.search(r"Test log-loss ([\d.]+)", printed)[1])
    assert loss == pytest.approx(results["runs"][-1]["curve"][-1][-1], abs=1e-3)


@pytest.mark.full
def test_only_one_device_and_bounded_policies_run_once_per_seed(tmp_path):
    flags = "--workers 2 --pushes 12 --delay-ms 2 --seeds 2 --target 0.6 --policies backup".split()
    results, _ = run(tmp_path, *flags, "bounded 16, waiting")
    assert results["target"] == 0.6
    assert [(one["label"], one["seed"]) for one in results["runs"]] == [
        ("one device", 1),
        ("backup", 1),
        ("bounded 16, waiting", 1),
        ("one device", 2),
        ("bounded 16, waiting", 2),
    ]
