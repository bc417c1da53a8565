"""Asynchronous training, and stale synchronous parallel."""

import math

import pytest

from benchmarks.ledger_simulation import Simulation, exponential
from tests.parameter_server.update_policies.ledgers import Table
from tfdist_ext.update_policies import Asynchronous, BoundedStaleness, Leases

pytestmark = pytest.mark.quick


def ssp(bound):
    return BoundedStaleness(bound, clock="worker")


def frozen(*workers):
    return lambda dispatch: math.inf if dispatch.worker in workers else 1.0


@pytest.mark.parametrize("bound", [0, 1, 3])
def test_p7_beside_a_frozen_worker_exactly_s_and_one_batches_are_completed(bound):
    simulation = Simulation(ssp(bound), 2, frozen(1)).run()
    assert simulation.ledger.statistics.of(0).applied == bound + 1
    assert not simulation.ledger.epoch_finished
    assert simulation.ledger.waiting_for() == (
        f"Worker 0 may not be more than {bound} batches ahead of worker 1 (batches finished: 0)."
    )


def test_p7_without_a_bound_nobody_waits():
    simulation = Simulation(ssp(math.inf), 2, frozen(1)).run(100)
    assert simulation.ledger.statistics.of(0).applied == 99
    # One step is left for the push that is in flight.
    assert simulation.ledger.waiting_for() == "Step 99 waits for worker 1 (batch 0 of shard 1)."


def test_p7_bound_zero_is_clocked_as_bulk_synchronous():
    simulation = Simulation(ssp(0), 3, exponential(1)).run(30)
    workers = [step.apply.pushes[0].worker for step in simulation.steps]
    assert all(sorted(workers[at : at + 3]) == [0, 1, 2] for at in range(0, 30, 3))
    # Applied at once, it is not synchronous: ages up to N - 1.
    assert simulation.ledger.statistics.total().ages == {0: 10, 1: 10, 2: 10}


@pytest.mark.parametrize("bound", [0, 1, 3])
@pytest.mark.parametrize("slowness", [1.0, 10.0])
def test_ages_are_at_most_others_times_two_s_and_one(bound, slowness):
    simulation = Simulation(ssp(bound), 4, exponential(2, {0: slowness}), checked=False).run(500)
    assert max(simulation.ledger.statistics.total().ages) <= 3 * (2 * bound + 1)


@pytest.mark.parametrize("known", [True, False])
def test_p10_shards_of_seven_and_three_do_not_deadlock(known):
    for policy in (ssp(1), Asynchronous()):
        simulation = Simulation(policy, 2, frozen(), [7, 3], known=known).run()
        assert simulation.ledger.epoch_finished
        assert sorted(simulation.batches()) == [(0, at) for at in range(7)] + [(1, at) for at in range(3)]


def test_a_dead_worker_leaves_the_minimum_and_enters_again_at_it():
    table = Table(ssp(1), 3)
    table.dispatch()

    def complete(worker):
        assert table.arrive(worker) == "admitted"
        assert table.apply() is not None
        return table.dispatch()

    assert sorted(complete(0)) == [0]
    assert sorted(complete(0)) == []  # 2, 0 and 0 completed
    table.lose(2)
    assert sorted(complete(1)) == [0, 1]  # 2 and 1
    table.join(2)
    # It enters at the minimum, 1: at 0, it would keep worker 1 from its next batch below.
    assert sorted(table.dispatch()) == [2]
    assert sorted(complete(0)) == []  # 3, 1 and 1
    assert sorted(complete(1)) == [1]  # 3, 2 and 1
    assert sorted(complete(1)) == []  # 3, 3 and 1
    assert table.ledger.waiting_for() == (
        "Workers 0, 1 may not be more than 1 batches ahead of worker 2 (batches finished: 1)."
    )
    assert sorted(complete(2)) == [0, 1, 2]  # 3, 3 and 2


def test_a_set_that_is_lost_does_not_count_and_its_worker_is_not_waited_for():
    table = Table(ssp(0), 2)
    table.dispatch()
    table.arrive(0), table.apply()
    assert table.dispatch() == {}
    late = table.computing[1]
    table.lose(1)
    # The batch that was lost comes first.
    assert table.dispatch() == {0: (1, 0)}
    table.arrive(0), table.apply()
    assert table.ledger.arrived(late.push_id, rows=1).outcome == "dropped"
    table.join(1)
    assert sorted(table.dispatch()) == [0, 1]


def test_asynchronous_worker_takes_its_next_batch_when_its_set_is_applied():
    table = Table(Asynchronous(), 2)
    table.dispatch()
    table.arrive(0), table.arrive(1)
    assert table.dispatch() == {}
    assert table.apply() == [(0, 0, (0, 0))]
    assert table.dispatch() == {0: (0, 1)}
    assert table.apply() == [(0, 1, (1, 0))]
    assert table.applied.pushes[0].staleness == 1


def test_asynchronous_draws_name_each_stream_once():
    simulation = Simulation(Asynchronous(), 4, exponential(5), fetch_every_steps=2).run(200)
    streams = [(one.base_version, one.stream_index) for one in simulation.dispatched]
    assert len(set(streams)) == len(streams)
    assert [one.stream_index for one in simulation.dispatched[:4]] == [0, 1, 2, 3]


def test_what_came_to_nothing_leaves_its_random_numbers_to_the_next_set():
    table = Table(BoundedStaleness(0), 1)
    table.dispatch()
    lost = table.computing[0]
    table.lose(0)
    table.join(0)
    table.dispatch()
    again = table.computing[0]
    assert (lost.base_version, lost.stream_index) == (again.base_version, again.stream_index) == (0, 0)
    assert again.push_id != lost.push_id
    table.run_out(0, again.batches[0])
    table.ledger.close_epoch()
    table.ledger.begin_epoch(Leases(1))
    table.dispatch()
    assert (table.computing[0].base_version, table.computing[0].stream_index) == (0, 0)
