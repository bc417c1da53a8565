"""Losses, states and pipelines of a user's own on parameter servers: one device's, or refused by name."""

import pytest

from tests.parameter_server.in_process import kind_programs as programs

pytestmark = pytest.mark.processes


def test_f9_what_a_layer_counts_in_rounds(chief):
    """12 rows in 6 batches, two a round: 3 steps."""
    assert chief(programs.counted_states) == {"rows": 12.0, "steps": 3.0, "float_steps": 3.0}


@pytest.mark.full
def test_f8_rows_of_pipelines_without_order_are_applied_once(chief):
    for name, counts in chief(programs.unordered_rows).items():
        assert counts == [1.0] * 12, name
