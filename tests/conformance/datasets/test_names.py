"""Is every public name of `tf.data` judged, and does a chosen few give the rows of one device?"""

import pytest

from tests.conformance.datasets import page, programs, sweep
from tests.conformance.datasets.catalogue import catalogue
from tests.conformance.datasets.known import NOT_RUN, REFUSED

pytestmark = pytest.mark.processes
TRIED = {name.partition(",")[0] for name in programs.RECIPES}


def test_every_public_name_of_tf_data_has_a_recipe_or_a_reason():
    assert not [name for name in catalogue() if name not in TRIED and name not in NOT_RUN]


def test_what_is_known_is_a_name_that_is_there():
    assert not (TRIED | set(NOT_RUN)) - set(catalogue())
    assert not TRIED & set(NOT_RUN)
    assert not [name for names in REFUSED.values() for name in names if name not in programs.RECIPES]


def test_the_page_names_all_that_is_not_run_or_refused():
    text = page.datasets_section()
    assert not [name for name in (*NOT_RUN, *REFUSED["workers"]) if f"`{name}`" not in text]


@pytest.fixture(scope="module")
def faults(worker_pool):
    return sweep.faults_of(worker_pool, programs.COVER)


@pytest.mark.parametrize("program", programs.with_and_without_seeds(programs.COVER))
@pytest.mark.full
def test_f22_rows_and_their_order_are_those_of_one_device(faults, program):
    assert program not in faults
