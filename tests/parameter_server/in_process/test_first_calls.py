"""TensorFlow can crash if a function is instantiated on ps:0 while another one starts there."""

import pytest

from tests.parameter_server.in_process import first_call_programs

pytestmark = pytest.mark.processes


@pytest.mark.ci_cases("merged 4")
@pytest.mark.parametrize("policy", ["bounded 4", "merged 4"])
def test_a_first_call_on_the_first_server_runs_alone(chief_of_four, policy):
    result = chief_of_four(first_call_programs.overlaps, policy=policy)
    assert result["overlaps"] == []
    assert {"send", "apply"} <= set(result["first"])
    assert result["counts"] == [2.0] * 24
