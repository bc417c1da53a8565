"""What users do in the scope outside of any step, and batches that are no plain tensors, are as on one device."""

import pytest

from tests.parameter_server.in_process import by_hand_programs as programs

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("num_shards", [1, 2])
@pytest.mark.full
def test_every_optimizer_applied_by_hand_in_the_scope_does_what_it_does_on_one_device(chief, num_shards):
    """Five numbers behind the point less than double precision has: sums in another order, nothing else."""
    found = chief(programs.by_hand, num_shards=num_shards)
    assert len(found) == len(programs.OPTIMIZERS) + len(programs.OPTIONS) > 15
    for name, difference in found.items():
        if num_shards > 1 and name in programs.OTHERWISE_IN_SHARDS:
            assert "Use another optimizer" in difference
        else:
            assert difference < 1e-11, name


@pytest.mark.full
def test_ragged_and_sparse_batches_of_a_generator_give_what_one_device_gives(chief):
    found = chief(programs.odd_batches)
    assert len(found) == len(programs.BATCHES) * len(programs.USES)
    assert {name: difference for name, difference in found.items() if not difference < 1e-12} == {}


@pytest.mark.full
def test_optimizers_that_look_at_whole_variables_train_sharded_ones_as_one_device_does(chief):
    """The shards are put together and taken apart again: every number goes through the same operations."""
    found = chief(programs.trained_in_shards)
    assert found.keys() == programs.IN_ONE_PIECE.keys()
    assert {name: difference for name, difference in found.items() if not difference < 1e-15} == {}
