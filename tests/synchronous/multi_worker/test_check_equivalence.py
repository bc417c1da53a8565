"""`check_equivalence` on two workers."""

import keras
import pytest

import tfdist_ext
from tests.support import planted_faults

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(("case", "dtype"), planted_faults.cases(["unsharded"]))
def test_all_workers_report_the_planted_fault(worker_pool, case, dtype):
    first, second = worker_pool.run(planted_faults.check, case=case, dtype=dtype)
    assert first == second
    assert first[0] == planted_faults.EXPECTED[case], first[1]


def check_and_train():
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    keras.utils.set_random_seed(1)
    dataset = planted_faults.examples().shuffle(19).batch(8)
    report = tfdist_ext.diagnostics.check_equivalence(planted_faults.make_model, dataset, strategy)
    with strategy.scope():
        model = planted_faults.make_model()
    return report.examples_read_once, model.fit(dataset, shuffle=False, verbose=0).history


@pytest.mark.full
def test_a_seeded_shuffle_keeps_one_order_on_all_workers(worker_pool):
    first, second = worker_pool.run(check_and_train)
    assert first == second and first[0] is True
