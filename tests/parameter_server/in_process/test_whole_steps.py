"""What if a `train_step` reads what it has applied, or a user wants to look into a step?"""

import pytest

from tests.parameter_server.in_process import whole_step_programs as programs

pytestmark = pytest.mark.processes
# Weights and losses up to some 100 go through some 1,000 roundings of 2**-53 each, in another order at most.
ROUNDINGS = 1e-11


@pytest.mark.full
def test_a_step_that_reads_what_it_applied_runs_as_a_whole_and_is_that_of_one_device(chief):
    found = chief(programs.whole_steps, names=["reads what it applied", "eager"])
    assert found["reads what it applied"] < ROUNDINGS
    # The same operations, one by one.
    assert found["eager"] == 0.0


@pytest.mark.full
@pytest.mark.parametrize("name", programs.CASES)
def test_every_such_step_is_that_of_one_device_where_steps_are_merged(chief, name):
    assert chief(programs.whole_steps, names=[name], policy="merged 4")[name] < ROUNDINGS


@pytest.mark.full
def test_a_round_of_two_batches_is_one_step_on_both(chief):
    """On one device the batches are twice as large: 5 batches of 5 rows make rounds of 10, 10 and 3."""
    found = chief(programs.whole_steps, names=["applies twice"], policy="synchronous", rows_on_one_device=10)
    assert found["applies twice"] < ROUNDINGS


def test_where_a_trained_variable_lies_in_shards_they_are_refused(chief):
    found = chief(programs.refused_in_shards)
    assert "`run_eagerly=True` cannot train `" in found["eager"]
    assert "after applying gradients" in found["reads what it applied"]
