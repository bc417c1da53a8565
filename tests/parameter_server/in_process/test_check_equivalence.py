"""`check_equivalence` on parameter servers."""

import pytest

from tests.support import planted_faults

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(("case", "dtype"), planted_faults.cases(["clean"]))
def test_planted_faults_are_named_in_synchronous_rounds(chief, case, dtype):
    found, text = chief(planted_faults.check, case=case, dtype=dtype)
    assert found == planted_faults.EXPECTED[case], text


@pytest.mark.full
@pytest.mark.parametrize("case", ["clean", "scaled"])
def test_asynchronous_updates_are_compared_without_staleness(chief, case):
    found, text = chief(planted_faults.check, case=case, dtype="float32", policy="Asynchronous")
    assert found == planted_faults.EXPECTED[case], text
    assert "Stale or dropped gradients" in text
