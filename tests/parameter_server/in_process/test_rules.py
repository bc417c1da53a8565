"""What each policy does to rows, late pushes and counters, seen through `fit` and custom loops."""

import numpy as np
import pytest

from tests.parameter_server.in_process import models, programs

pytestmark = pytest.mark.processes
WITHOUT_DROPS = ["synchronous", "bounded 0", "bounded 4", "merged 1", "clock 1", "asynchronous"]


@pytest.mark.full
@pytest.mark.parametrize("policy", WITHOUT_DROPS)
def test_p10_uneven_shards_of_7_and_3_rows_apply_every_row_once(chief, policy):
    """Each row moves its own weight by 1. The epoch ends by itself, and so does the next one."""
    result = chief(programs.rows_applied, policy=policy, lengths=[7, 3], epochs=2)
    assert result["counts"].tolist() == [2.0] * 10
    if policy == "merged 1":
        # Rows of one version share a step.
        assert 2 * 5 <= result["iterations"] <= 2 * 10
    else:
        # 7 rounds of Synchronous, the last 4 of one push, or one step for each of the 10 rows.
        assert result["iterations"] == 2 * (7 if policy == "synchronous" else 10)
    assert result["epochs"] == 2


@pytest.mark.ci_cases("bounded 0-2")
@pytest.mark.parametrize(("policy", "push_every_steps"), [("bounded 0", 2), ("merged 1", 1), ("merged 4", 2)])
def test_pushes_become_one_where_batches_have_a_fixed_size(chief, policy, push_every_steps):
    counts = chief(programs.batches_of_a_fixed_size, policy=policy, push_every_steps=push_every_steps)
    assert counts == [2.0] * 24


@pytest.mark.parametrize("policy", ["one backup", "bounded 1, drop"])
def test_requeued_drops_lose_no_row(chief, policy):
    result = chief(programs.rows_applied, policy=policy, lengths=[6, 6], requeue=True)
    assert result["counts"].tolist() == [1.0] * 12
    assert result["statistics"]["applied"] == 12


@pytest.mark.full
def test_dropped_rows_are_those_that_are_missing(chief):
    result = chief(programs.rows_applied, policy="one backup", lengths=[6, 6])
    missing = int(np.sum(result["counts"] == 0))
    assert set(result["counts"].tolist()) <= {0.0, 1.0}
    assert missing == result["statistics"]["dropped"] > 0
    assert result["statistics"]["applied"] + result["statistics"]["dropped"] == 12
    assert result["iterations"] == result["statistics"]["applied"]


@pytest.mark.full
def test_p2_a_hundred_scheduled_steps_count_a_hundred(chief):
    """Adam's own counter, and the schedule that follows it: the rate drops after step 50."""
    result = chief(programs.scheduled_steps)
    assert result["iterations"] == 100
    assert result["rate"] == pytest.approx(0.001)
    assert result["done"] and len(result["losses"]) == 100
    assert np.mean(result["losses"][-10:]) < np.mean(result["losses"][:10])


@pytest.mark.full
def test_p2_tensorflows_own_coordinator_counts_a_hundred_as_well(chief):
    result = chief(programs.scheduled_steps, stock=True)
    assert result["iterations"] == 100
    assert result["rate"] == pytest.approx(0.001)


@pytest.mark.full
def test_updates_are_rounds_and_nothing_stale_is_applied(chief_of_four):
    """4 workers of 6 rows each, one of them slow: 6 rounds of 4 pushes, all of the present version."""
    result = chief_of_four(programs.with_a_slow_worker, policy="synchronous", steps=6, after_computed=3)
    assert result["iterations"] == len(result["applied"]) == 6
    assert all([one[1] for one in step] == [0, 0, 0, 0] for step in result["applied"])
    assert result["counts"].tolist() == [1.0] * 24
    assert result["dropped"] == []


def test_a_quorum_of_3_of_4_drops_the_late_set_and_says_whose_and_when(chief_of_four):
    # The other three finish all their rounds first.
    result = chief_of_four(programs.with_a_slow_worker, policy="one backup", steps=6, after_applied=18)
    first = result["applied"][0]
    assert sorted(worker for worker, _, _ in first) == [0, 1, 2]
    assert len(result["dropped"]) == result["statistics"]["dropped"] >= 1
    assert {drop["worker"] for drop in result["dropped"]} == {3}
    assert all(drop["base_version"] < drop["version"] for drop in result["dropped"])
    assert all(drop["reason"] for drop in result["dropped"])
    assert result["workers"]["3"]["dropped"] == result["statistics"]["dropped"]
    assert all(staleness == 0 for step in result["applied"] for _, staleness, _ in step)
    assert int(np.sum(result["counts"] == 0)) == result["statistics"]["dropped"]


@pytest.mark.full
def test_p6_backup_workers_compute_on_data_of_their_own(chief_of_four):
    """Nobody is slow by design: over 6 rounds of 3 of 4, each of the 4 gets pushes in."""
    result = chief_of_four(
        programs.with_a_slow_worker, policy="one backup, stale by 2", steps=6, slow_seconds=0.0
    )
    assert all(counts["applied"] > 0 for counts in result["workers"].values())
    assert len(result["workers"]) == 4


@pytest.mark.parametrize("bound", [0, 1, 3])
def test_clocks_are_never_further_apart_than_the_bound(chief, bound):
    """At a completion the gap between the two workers is at most bound + 1, as long as both have data."""
    result = chief(programs.with_a_slow_worker, policy=f"clock {bound}", steps=8, after_applied=bound + 1)
    clocks, gaps = [0, 0], []
    for ((worker, _, _),) in result["applied"]:
        clocks[worker] += 1
        if max(clocks) < 8:
            gaps.append(abs(clocks[0] - clocks[1]))
    assert max(gaps) == bound + 1
    assert result["counts"].tolist() == [1.0] * 16


@pytest.mark.full
def test_worker_clocks_without_a_bound_are_asynchronous(chief):
    result = chief(programs.with_a_slow_worker, policy="clock unbounded", steps=8, after_applied=8)
    workers = [worker for ((worker, _, _),) in result["applied"]]
    assert result["counts"].tolist() == [1.0] * 16
    assert workers == [0] * 8 + [1] * 8


@pytest.mark.ci_cases("bounded 1", "merged 1")
@pytest.mark.parametrize(
    "policy", ["bounded 1", "merged 1", "merged 4", "bounded 1, drop", "one backup, stale by 2"]
)
def test_no_applied_set_is_older_than_the_bound(chief, policy):
    bound = {"merged 4": 4, "one backup, stale by 2": 2}.get(policy, 1)
    result = chief(programs.with_a_slow_worker, policy=policy, steps=8, slow_seconds=0.03)
    assert max(staleness for step in result["applied"] for _, staleness, _ in step) <= bound
    if policy in ("bounded 1", "merged 1", "merged 4"):
        assert result["counts"].tolist() == [1.0] * 16
    accounts = result["statistics"]
    assert (
        accounts["dispatched"]
        == accounts["applied"] + accounts["dropped"] + accounts["lost"] + accounts["ran_out"]
    )


@pytest.mark.full
def test_beside_a_slow_worker_nobody_waits_and_each_row_counts_once(chief):
    """At a bound of 1 one worker continues while the other is blocked, with fewer updates."""
    result = chief(programs.with_a_slow_worker, policy="merged 1", steps=8, after_computed=8)
    assert result["counts"].tolist() == [1.0] * 16
    sizes = [len(step) for step in result["applied"]]
    assert sum(sizes) == 16 and max(sizes) >= 3
    assert result["computed"][:8] == ["worker:0"] * 8
    assert {base for step in result["applied"] for _, base, _ in step} <= {0, 1}


@pytest.mark.full
def test_each_row_counts_once_whatever_stands_beside_a_loss_that_is_a_sum(chief):
    for name, counts in chief(programs.sums_of_every_kind).items():
        assert counts == [1.0] * 12, name


def test_every_policy_of_the_table_is_used():
    assert set(WITHOUT_DROPS) <= set(models.POLICIES)
