"""`steps_per_execution > 1` on parameter servers, where the chief is not in the data path."""

import numpy as np
import pytest

from tests.parameter_server.in_process import execution_programs as programs
from tests.parameter_server.in_process import models
from tests.parameter_server.in_process.test_oracles import assert_same
from tests.parameter_server.update_policies.replay import replay
from tests.synchronous.mirrored import oracle

pytestmark = pytest.mark.processes
_CASES = [f"{name}: {policy}" for name, case in programs.CASES.items() for policy in case.policies]
_POLICIES = [name for name in models.POLICIES if name != "clock 0, in order"]


@pytest.mark.full
@pytest.mark.parametrize(
    "case",
    _CASES,
)
def test_executions_equal_single_steps(chief, case):
    name, policy = case.split(": ")
    actual, expected = chief(programs.both_ways, name=name, policy=policy)
    assert_same(actual, expected, oracle.TOLERANCE)
    assert actual["statistics"] == expected["statistics"]


def check_promises(result, policy, num_workers, rows=48):
    policy = models.POLICIES[policy]()
    np.testing.assert_array_equal(result["counts"], np.ones(rows))
    ledger = replay(
        result["record"], policy, num_workers, [rows // num_workers] * num_workers, requeue_dropped=True
    )
    total = ledger.statistics.total()
    assert (result["iterations"], result["applied"], result["dropped"]) == (
        ledger.version,
        rows,
        total.dropped,
    )
    updates = [entry[2] for entry in result["record"] if entry[0] == "applied"]
    applied_before = np.cumsum([0, *map(len, updates)])
    for version, pushes in enumerate(updates):
        for _, _, shard, position, base, *_ in pushes:
            # What the worker really read, on all servers, is at least as new as its recorded base version.
            read = result["read"][position * num_workers + shard]
            assert applied_before[base] <= read <= applied_before[version]


@pytest.mark.full
@pytest.mark.parametrize("policy", _POLICIES)
def test_the_record_of_four_workers_replays_through_the_ledger(chief_of_four, policy):
    check_promises(chief_of_four(programs.with_a_straggler, policy=policy), policy, 4)


@pytest.mark.full
@pytest.mark.parametrize("policy", _POLICIES)
def test_the_record_of_two_servers_replays_through_the_ledger(chief, policy):
    check_promises(chief(programs.with_a_straggler, policy=policy), policy, 2)


@pytest.mark.full
@pytest.mark.parametrize("policy", ["bounded 4", "merged 1", "clock 1", "one backup"])
def test_the_record_of_32_workers_replays_through_the_ledger(chief_of_many, policy):
    check_promises(chief_of_many(programs.with_a_straggler, policy=policy, rows=192), policy, 32, 192)


def test_the_loop_of_the_chiefs_rounds_equals_one_device(chief_of_four):
    actual, expected, num_functions = chief_of_four(programs.small_rounds_in_a_loop)
    assert_same(actual, expected, oracle.TOLERANCE)
    assert num_functions == 1


@pytest.mark.full
@pytest.mark.parametrize("name", ["large table", "summed loss", "custom step"])
def test_the_chief_applies_large_rounds_of_any_size_with_one_function(chief_of_many, name):
    actual, expected, num_functions = chief_of_many(
        programs.rounds_of_many_sizes, name=name, last_rounds=[5, 19]
    )
    assert_same(actual, expected, oracle.TOLERANCE)
    assert num_functions == 1


@pytest.mark.full
@pytest.mark.parametrize("arguments", [{"size": 3}, {"size": 1, "fetch_every_steps": 2}], ids=str)
def test_merged_pushes_advance_a_seed_generator_once(chief_of_four, arguments):
    draws, updates, pushes = chief_of_four(programs.with_merged_dropout, **arguments)
    assert draws == updates < pushes


@pytest.mark.full
def test_a_spare_replaces_a_slow_worker(chief_of_four):
    evictions, counts = chief_of_four(programs.with_eviction)
    assert evictions == [["worker:0", "worker:3"]]
    np.testing.assert_array_equal(counts, np.ones(48))


@pytest.mark.full
def test_an_error_of_a_step_reaches_fit_and_the_cluster_stays_usable(chief):
    message, updates = chief(programs.with_a_failing_step)
    assert "1000000" in message
    assert updates == 12


@pytest.mark.full
def test_callbacks_see_whole_executions_and_can_use_the_workers(chief):
    result = chief(programs.with_callbacks)
    assert result["seen"] == list(range(3, 25, 3))
    np.testing.assert_array_equal([result["counts"], result["other"]], np.ones((2, 24)))
    assert result["applied"] == 25


def test_training_continues_after_the_connection_to_the_chief_breaks(chief):
    counts, versions = chief(programs.with_broken_calls)
    np.testing.assert_array_equal(counts, np.ones(24))
    assert versions == list(range(24))


@pytest.mark.full
def test_ctrl_c_ends_a_long_execution_between_two_updates(chief):
    result = chief(programs.interrupted)
    assert len(set(result["counted"])) == 1
    np.testing.assert_array_equal(result["added"], np.ones(40))


@pytest.mark.full
@pytest.mark.parametrize(
    "case",
    [("bounded 4", (3, 2)), ("clock 1", (3, 1)), ("one backup", (1, 3))],
    ids=str,
)
def test_a_checkpoint_between_executions_is_a_consistent_cut(chief, tmp_path, case):
    result = chief(programs.resumed, directory=str(tmp_path), policy=case[0], sizes=list(case[1]))
    np.testing.assert_array_equal(result["counts"], np.full(24, 2))
    assert (result["first"], result["applied"]) == (6, 48)


_CAUSES = {
    "policy": "custom",
    "push": "`push_every_steps`",
    "input": "the chief reads the dataset",
    "round": "depend on each other",
    "server": "ps:0 does not run",
}


@pytest.mark.full
@pytest.mark.parametrize("cause", _CAUSES)
def test_what_cannot_run_on_the_servers_uses_the_chief_and_says_so_once(chief, cause):
    (warning,), rows = chief(programs.on_the_chief, cause=cause)
    assert _CAUSES[cause] in warning
    assert rows == 16


@pytest.mark.full
def test_a_server_does_not_wait_for_another(chief):
    times = chief(programs.with_a_slow_server)
    assert len(times["fast"]) == len(times["slow"]) == 8
    assert any(fast < slow for fast, slow in zip(times["fast"][1:], times["slow"], strict=False))


@pytest.mark.full
def test_the_busy_time_is_that_of_the_slowest_server(chief):
    timed = chief(programs.with_a_slow_server, rows=60, seconds=0.04)["timed"]
    assert timed
    # A lower bound, which the injected sleep guarantees.
    assert all(period["server_seconds"] >= 0.04 * period["updates"] for period in timed), timed


@pytest.mark.full
def test_the_functions_of_a_round_do_not_grow_with_the_workers(chief_of_four):
    assert chief_of_four(programs.graph_sizes, workers=2) == chief_of_four(programs.graph_sizes, workers=4)
