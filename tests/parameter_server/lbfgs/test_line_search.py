"""Line searches on functions of one number, whose losses and slopes are known."""

import math

import hypothesis
import pytest
from hypothesis import strategies as st

from tfdist_ext._src.parameter_server.lbfgs.line_search import (
    LINE_SEARCHES,
    Trial,
    backtracking,
    strong_wolfe,
)

pytestmark = pytest.mark.quick


def searched(line_search, function, first=1.0, **arguments):
    """Returns where a search stays, and all steps it tried."""
    search = line_search(Trial(0.0, *function(0.0)), first, **arguments)
    tried = []
    try:
        tried.append(next(search))
        while True:
            tried.append(search.send(function(tried[-1])))
    except StopIteration as end:
        return end.value, tried


def polynomial(coefficients):
    """Returns x -> (value, slope), falling at 0, that rises at last."""

    def function(x):
        value = sum(c * x**power for power, c in enumerate(coefficients))
        return value, sum(power * c * x ** (power - 1) for power, c in enumerate(coefficients) if power)

    return function


falling = st.floats(-10.0, -0.1)
middle = st.floats(-5.0, 5.0)


@hypothesis.given(
    slope=falling, square=middle, cube=middle, fourth=st.floats(0.1, 5.0), first=st.floats(1e-3, 1e3)
)
def test_where_strong_wolfe_stays_both_conditions_hold(slope, square, cube, fourth, first):
    """What falls at first and rises for ever has such points (Nocedal and Wright, lemma 3.1)."""
    function = polynomial([1.0, slope, square, cube, fourth])
    stays, tried = searched(strong_wolfe, function, first, most_trials=60)
    assert stays is not None and stays.step in tried
    loss, slope_there = function(stays.step)
    assert loss <= 1.0 + 1e-4 * stays.step * slope
    assert abs(slope_there) <= 0.9 * -slope


@hypothesis.given(slope=falling, square=middle, fourth=st.floats(0.1, 5.0), first=st.floats(1e-3, 1e3))
def test_where_backtracking_stays_the_loss_has_fallen_enough(slope, square, fourth, first):
    function = polynomial([1.0, slope, square, 0.0, fourth])
    stays, tried = searched(backtracking, function, first, most_trials=60)
    assert stays.step == tried[-1] <= first
    assert stays.loss <= 1.0 + 1e-4 * stays.step * slope
    shares = [after / before for before, after in zip(tried, tried[1:], strict=False)]
    assert all(0.1 - 1e-15 <= share <= 0.5 for share in shares)


def test_a_parabola_takes_one_more_look_from_too_far():
    """(x - 1)^2 from 0, first at 4: the cubic through both ends is the parabola itself, lowest at 1."""
    stays, tried = searched(strong_wolfe, lambda x: ((x - 1) ** 2, 2 * (x - 1)), first=4.0)
    assert tried == pytest.approx([4.0, 1.0], abs=1e-15)
    assert stays.loss == pytest.approx(0.0, abs=1e-30)


@pytest.mark.parametrize("name", LINE_SEARCHES)
@pytest.mark.parametrize("beyond", [math.inf, math.nan])
def test_a_loss_that_is_no_number_is_too_far(name, beyond):
    def function(x):
        return (-x, -1.0) if x <= 0.3 else (beyond, beyond)

    stays, _ = searched(LINE_SEARCHES[name], function)
    assert 0 < stays.step <= 0.3


@pytest.mark.parametrize("name", LINE_SEARCHES)
def test_nothing_lower_is_said_in_a_bounded_number_of_looks(name):
    """The slope promises what the loss does not keep, as where rounding is all that is left."""
    stays, tried = searched(LINE_SEARCHES[name], lambda x: (1.0, -1e-9), most_trials=12)
    assert stays is None
    assert len(tried) <= 12
