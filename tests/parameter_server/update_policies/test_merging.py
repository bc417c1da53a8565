"""Bounded staleness where pushes of one base version make one update."""

import hypothesis
import pytest
from hypothesis import strategies as st

from benchmarks.ledger_simulation import Simulation, exponential
from tests.parameter_server.update_policies.ledgers import Table
from tests.parameter_server.update_policies.test_random_runs import RUNS, SEEDS, clusters
from tfdist_ext._src.tools.testing.ledger_chaos import LedgerChaos as Chaos
from tfdist_ext.update_policies import BoundedStaleness, InverseStaleness

pytestmark = pytest.mark.quick


def blocked():
    """Three workers, s = 2: at version 2 the push of worker 0 is at its deadline, and two others have come."""
    table = Table(BoundedStaleness(2, late="merge"), 3)
    table.dispatch()
    for position in (0, 1):
        for worker in (1, 2):
            assert table.arrive(worker) == "admitted"
        # Both have the same base: one update.
        assert table.apply() == [(0, 1, (1, position)), (0, 2, (2, position))]
        assert table.dispatch() == {1: (1, position + 1), 2: (2, position + 1)}
    assert [table.arrive(worker) for worker in (2, 1)] == ["held", "held"]
    assert table.apply() is None
    return table


def test_at_the_bound_the_others_go_on_with_one_update():
    table = blocked()
    # All on version 2, which stands still.
    for position in (3, 4):
        assert table.dispatch() == {1: (1, position), 2: (2, position)}
        assert [table.arrive(worker) for worker in (1, 2)] == ["held", "held"]
    assert table.ledger.waiting_for() == (
        "Step 2 waits for worker 0 (batch 0 of shard 0), which has to be applied by version 2; pushes of workers 1, 2 "
        "are held for it."
    )
    assert table.arrive(0) == "admitted"
    assert table.apply() == [(0, 0, (0, 0))]
    assert table.apply() == [
        (0, 1, (1, 2)), (0, 2, (2, 2)), (0, 1, (1, 3)), (0, 2, (2, 3)), (0, 1, (1, 4)), (0, 2, (2, 4)),
    ]  # fmt: skip
    assert {one.staleness for one in table.applied.pushes} == {1}
    assert table.ledger.num_drops == 0


def test_what_is_left_of_a_group_is_applied_later_and_still_in_time():
    table = blocked()
    table.dispatch()
    table.arrive(0)
    table.apply()
    # Those of base 2 that have come are applied at version 3, those in flight at version 4, their deadline.
    assert table.apply() == [(0, 1, (1, 2)), (0, 2, (2, 2))]
    table.arrive(1), table.arrive(2)
    assert table.apply() == [(0, 1, (1, 3)), (0, 2, (2, 3))]
    assert {one.staleness for one in table.applied.pushes} == {2}


def test_with_bound_zero_nothing_is_merged():
    table = Table(BoundedStaleness(0, late="merge"), 2, [1, 1])
    assert table.dispatch() == {0: (0, 0)}
    assert not BoundedStaleness(0, late="merge").merges and not BoundedStaleness(3, clock="worker").merges


@RUNS
@hypothesis.given(
    st.integers(1, 6), clusters(), SEEDS, st.booleans(), st.integers(1, 3), st.integers(1, 3), st.booleans()
)
def test_every_batch_is_applied_once_and_in_time(bound, cluster, seed, known, fetch, push, damped):
    num_workers, lengths = cluster
    policy = BoundedStaleness(bound, damping=InverseStaleness() if damped else None, late="merge")
    options = {"known": known, "fetch_every_steps": fetch, "push_every_steps": push}
    chaos = Chaos(policy, num_workers, lengths, seed, **options)
    chaos.run_epoch()
    chaos.check_every_batch_once()
    chaos.check_counts()
    assert set(chaos.applied) == chaos.all_batches
    assert chaos.ledger.num_drops == 0
    assert chaos.max_staleness <= bound
    for apply in chaos.applies:
        assert len({one.base_version for one in apply.pushes}) == 1


@RUNS
@hypothesis.given(st.integers(2, 6), st.integers(1, 6), SEEDS, st.floats(1.0, 30.0))
def test_nobody_ever_waits(num_workers, bound, seed, slowness):
    simulation = Simulation(
        BoundedStaleness(bound, late="merge"), num_workers, exponential(seed, {0: slowness})
    )
    simulation.run_batches(100)
    waited = [simulation.ledger.statistics.of(worker).waited_seconds for worker in range(num_workers)]
    assert waited == [0.0] * num_workers
