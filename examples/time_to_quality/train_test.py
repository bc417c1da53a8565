"""With a slow worker every policy reaches the log-loss of one device, and the report says what happened."""

import json
import sys

import pytest

from examples.click_ranking.train import MARGIN
from examples.time_to_quality import main, own_process, report, train

pytestmark = pytest.mark.usefixtures("preloaded_python")

POLICIES = ["one device", "synchronous", "backup", "bounded 16", "asynchronous"]
JOB = train.Job(num_pushes=240, delay_seconds=0.004, slow_factor=20.0, measure_every_seconds=1.0)


def test_every_policy_reaches_the_log_loss_of_one_device():
    """A quarter of the rows that the README's margin was measured on: fewer rows leave all policies closer together.

    One process for all policies: it has one cluster, and many strategies may live on it, one after the other.
    """
    runs = dict(zip(POLICIES, own_process.train_in_own_process(POLICIES, JOB), strict=True))
    final = {policy: run["curve"][-1][-1] for policy, run in runs.items()}
    print(final)
    one_device = final.pop("one device")
    for policy, loss in final.items():
        assert abs(loss - one_device) < MARGIN, policy
    for policy, sets_per_step in (("synchronous", 4), ("backup", 3), ("asynchronous", 1)):
        assert runs[policy]["curve"][-1][1] == 240 / sets_per_step
    totals = {policy: runs[policy]["statistics"]["total"] for policy in final}
    # The last update of the bounded one may be made of several pushes.
    assert all(240 <= total["applied"] < 260 for total in totals.values())
    # What each rule promises, whoever is slow.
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


def test_the_command_writes_results_a_table_and_a_picture(tmp_path, monkeypatch, capsys):
    workers = {"0": {"applied": 20}, "10": {"applied": 0}, "9": {"applied": 4}}
    total = {
        "applied": 24,
        "dropped": 3,
        "dispatched": 27,
        "age_p50": 2,
        "age_p95": 4,
        "age_max": 5,
        "ages": {"2": 20, "5": 4},
    }
    curve = [(0.0, 1, 0.62), (0.5, 10, 0.53), (1.25, 24, 0.51)]
    asked = []

    def trained(policies, job):
        asked.append((policies, job.seed))
        assert job == train.Job(
            num_workers=11, num_pushes=24, delay_seconds=0.002, slow_factor=5.0, seed=job.seed
        )
        # A second run ends 0.02 higher than the first, after a look at which it was lowest.
        mine = [*curve[:2], (1.25, 24, 0.51 + 0.02 * (job.seed - 1))]
        outcome = {"total": total, "workers": workers}
        return [{"policy": policies[0], "seed": job.seed, "curve": mine, "statistics": outcome}]

    monkeypatch.setattr(own_process, "train_in_own_process", trained)
    flags = [
        "--workers",
        "11",
        "--slow-worker",
        "5x",
        "--delay-ms",
        "2",
        "--pushes",
        "24",
        "--seeds",
        "2",
        "--policies",
        "backup",
        "bounded 4",
    ]
    places = ["--json", str(tmp_path / "results.json"), "--plot", str(tmp_path / "plot.png")]
    monkeypatch.setattr(sys, "argv", ["main", *flags, *places])
    main.main()
    one, backup, bounded = ["one device"], ["backup"], ["bounded 4"]
    assert asked == [(one, 1), (one, 2), (backup, 1), (bounded, 1), (bounded, 2)]
    # The target is the median 0.52 + 0.025, first reached at the second look; the slow worker is number 10.
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "| backup | 0.5 | 1.2 | 24 | 0.5100 | 0.0000 | 2 / 4 / 5 | 0 of 24 | 3 |",
        "| bounded 4 | 0.5 | 1.2 | 24 | 0.5200 (0.5100 to 0.5300) | 0.0000 | 2 / 4 / 5 | 0 of 24 | 3 |",
    ]
    assert json.loads((tmp_path / "results.json").read_text())["target"] == 0.52 + MARGIN
    assert (tmp_path / "plot.png").read_bytes()[:4] == b"\x89PNG"


def test_the_first_look_at_which_a_target_was_reached():
    curve = [(0.0, 1, 0.6), (0.5, 10, 0.5), (1.0, 20, 0.52)]
    assert report.first_at(curve, 0.55) == (0.5, 10)
    assert report.first_at(curve, 0.4) is None
    assert report.largest_rise(curve) == pytest.approx(0.02)
