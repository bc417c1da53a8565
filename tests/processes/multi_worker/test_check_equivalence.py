"""`check_equivalence` on two workers."""

import pytest

from tests import planted_faults


@pytest.mark.parametrize(("case", "dtype"), planted_faults.cases(["unsharded"]))
def test_all_workers_report_the_planted_fault(worker_pool, case, dtype):
    first, second = worker_pool.run(planted_faults.check, case=case, dtype=dtype)
    assert first == second
    assert first[0] == planted_faults.EXPECTED_OF_REPLICAS[case], first[1]
