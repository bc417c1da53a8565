"""F19: in a round of several batches every loss is that of one device on all their rows, whatever it is."""

import pytest

from tests.parameter_server.in_process import round_programs as programs
from tests.synchronous.mirrored import oracle

pytestmark = pytest.mark.processes


def _assert_small(differences):
    assert differences and {k: d for k, d in differences.items() if not d <= oracle.TOLERANCE} == {}


@pytest.mark.full
def test_no_gradient_flows_through_an_assignment(chief):
    """What a layer reads behind its own assignment is a constant to the tape, as on one device."""
    assert chief(programs.read_after_assignment) <= oracle.TOLERANCE


@pytest.mark.full
def test_f19_tables_whole_and_sharded_in_rounds(chief):
    _assert_small(chief(programs.tables))


@pytest.mark.full
def test_f19_a_custom_loop_in_rounds(chief):
    assert chief(programs.custom_loop) <= oracle.TOLERANCE


@pytest.mark.full
def test_batches_that_the_chief_sends_in_rounds(chief):
    assert chief(programs.fed_by_the_chief) <= oracle.TOLERANCE


@pytest.mark.full
def test_f19_late_sets_are_refused_in_words(chief_of_four):
    """With four workers and one backup a round has three pushes, and one of an older version may fill a place in it."""
    words = chief_of_four(programs.refusal)
    assert "`dice`" in words and "max_staleness=0" in words


def test_f19_a_second_half_that_is_lost_is_computed_again(chief):
    """11 rows in rounds of two batches of two, two epochs: 12 second halves, and those of two steps once more."""
    difference, num_calls = chief(programs.broken_second_halves)
    assert difference <= oracle.TOLERANCE and num_calls > 12
