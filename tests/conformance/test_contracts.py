"""Every strategy and every kind of dataset answers what checkpoints ask (`tfdist_ext._src.base.contracts`)."""

import numpy as np
import pytest

from tests.conformance import contract_programs
from tests.conformance.contract_programs import BATCH, KINDS, NUM_ROWS
from tests.conformance.places import PLACES
from tfdist_ext.testing import WorkerPool

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def run():
    """Runs a function at a place; returns what each of its processes returned."""
    with WorkerPool() as pool:

        def on_all(function, place, **arguments):
            where = PLACES[place]
            return pool.run(
                function, num_workers=where.num_workers, devices=where.devices, place=place, **arguments
            )

        yield on_all


@pytest.mark.full
@pytest.mark.parametrize("place", PLACES)
def test_a_strategy_says_what_is_to_be_saved(run, place):
    for seen in run(contract_programs.of_a_strategy, place):
        assert seen["saves with"] == PLACES[place].num_workers
        assert seen["own"] == 0
        assert seen["not saved"] == {} and not seen["asked to stop"]
        assert seen["ledger"] == ("ParameterServer" in PLACES[place].title)


@pytest.mark.full
def test_what_differs_between_workers_is_restored_on_each():
    with WorkerPool() as pool:
        for grown in pool.run(contract_programs.own_arrays_after_a_restore, num_workers=2, devices=1):
            # One matrix is compressed. What is held back of it is below 16, where float32 rounds by less than 2**-20.
            (kernel,) = grown
            np.testing.assert_allclose(kernel, np.ones([4, 1]), rtol=0, atol=2.0**-20)


@pytest.mark.ci_cases(
    "plain-one device",
    "plain-mirrored 2",
    "plain-mirrored 3",
    "plain-one at a time",
    "distributed-one device",
    "distributed-rounds",
    "distributed-one at a time",
    "of a function-one device",
    "of a function-mirrored 3",
    "of a function-rounds",
)
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("kind", KINDS)
def test_a_dataset_goes_on_where_it_was(run, place, kind):
    """12 rows in batches of 6, cut after one: all workers together see each row once."""
    results = run(contract_programs.of_a_dataset, place, kind=kind)
    assert {seen["spec"] for seen in results} == {("int64", 1)}
    if "goes on at" in results[0]:
        assert [seen["goes on at"] for seen in results] == [[1, 1]]
        return
    # A plain dataset is nobody's: each worker reads all of it.
    readers = results if kind != "plain" else results[:1]
    before = [row for seen in readers for row in seen["before"]]
    after = [row for seen in readers for row in seen["after"]]
    assert len(before) == BATCH
    assert sorted(before + after) == list(range(NUM_ROWS))
