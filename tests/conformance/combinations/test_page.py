"""The table of feature combinations shows what the code does.

`python -m tests.conformance.combinations` regenerates it.
"""

import itertools

import pytest

from tests.conformance.combinations import cells, page
from tests.conformance.combinations.features import COLUMNS, ROWS, job_of
from tests.support import tiers
from tfdist_ext._src.tools.launch.jobs import mpi

pytestmark = pytest.mark.processes
TABLE = page.read()
# Checks of the constructor and of layers, and a few jobs that train.
IN_CI = [
    ("`compression`", "Sharded optimizer"),
    ("`compression`", "16-bit"),
    ("`compression`", "Pipeline"),
    ("Sharded table", "Tensor parallel"),
    ("Weight regularizers", "Sharded table"),
    ("`model.save`", "Sharded optimizer"),
    ("`FILE` sharding", "Tensor parallel"),
    ("Update in `tf.cond`", "Multi-worker"),
]


@pytest.fixture(scope="module")
def running(worker_pool):
    with cells.Cells(worker_pool) as running:
        yield running


def test_the_page_has_a_result_for_every_pair():
    assert list(TABLE) == list(itertools.product(ROWS, COLUMNS))
    assert "?" not in TABLE.values()


@pytest.mark.parametrize("pair", tiers.short(IN_CI, itertools.product(ROWS, COLUMNS)), ids=" / ".join)
def test_cell(pair, running):
    job = job_of(*pair)
    if job and job.all_reduce == "mpi" and not mpi.is_installed():
        pytest.skip("needs mpi4py and mpiexec")
    assert running.result(job) == TABLE[pair]
