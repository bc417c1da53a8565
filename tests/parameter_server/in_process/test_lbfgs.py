"""L-BFGS on parameter servers against L-BFGS written out in NumPy, and against SciPy."""

import numpy as np
import pytest
import scipy.optimize

from tests.parameter_server.in_process import lbfgs_programs
from tests.parameter_server.lbfgs import by_hand
from tfdist_ext._src.parameter_server.lbfgs.line_search import LINE_SEARCHES

pytestmark = pytest.mark.processes


def loss_and_gradient(parameters, rows=203, of_sums=False):
    """Cross entropy of the logistic regression of `lbfgs_programs`, its penalty included, over all rows at once."""
    x, y = lbfgs_programs.clicks(rows)
    weights, bias, y = parameters[:-1], parameters[-1], y[:, 0]
    logits = x @ weights + bias
    by_row = (1 / (1 + np.exp(-logits)) - y) / (1 if of_sums else rows)
    losses = np.logaddexp(0, logits) - y * logits
    penalty = 0.0 if of_sums else 2**-7
    loss = (losses.sum() if of_sums else losses.mean()) + penalty * np.sum(weights**2)
    return loss, np.append(x.T @ by_row + 2 * penalty * weights, by_row.sum())


@pytest.mark.full
@pytest.mark.parametrize("line_search", LINE_SEARCHES)
def test_each_step_is_that_of_the_textbook(chief, line_search):
    """13 portions of 16 rows, the last of 11, on two workers and two ps; only 3 pairs are kept, so that they go round.

    1e-10 is for sums of 203 rows in another order, and what 7 steps make of that. Later steps lower the loss by as
    little as rounding does, so that a line search may decide otherwise.
    """
    result = chief(lbfgs_programs.logistic_regression, history=3, max_iterations=7, line_search=line_search)
    search = LINE_SEARCHES[line_search]
    expected = by_hand.descend(loss_and_gradient, np.zeros(6), 7, 3, search)
    for actual, point in zip(result["points"], expected, strict=True):
        np.testing.assert_allclose(actual, point, rtol=0, atol=1e-10)
    losses = result["history"]["loss"]
    assert losses == sorted(losses, reverse=True)
    np.testing.assert_allclose(
        losses, [loss_and_gradient(point)[0] for point in result["points"]], atol=1e-12
    )


@pytest.mark.parametrize("reduction", ["sum_over_batch_size", "sum"])
@pytest.mark.full
def test_the_optimum_is_that_of_scipy(chief, reduction):
    """Both stop where no element of the gradient is above 1e-9; the curvature of the loss there is above 2^-7."""
    of_sums = reduction == "sum"
    result = chief(lbfgs_programs.logistic_regression, reduction=reduction)
    found = scipy.optimize.minimize(
        loss_and_gradient, np.zeros(6), (203, of_sums), jac=True, method="BFGS", options={"gtol": 1e-9}
    )
    np.testing.assert_allclose(result["points"][-1], found.x, rtol=0, atol=6 * 2e-9 * 2**7)
    assert result["loss"] == pytest.approx(found.fun, abs=1e-10 * (203 if of_sums else 1))
    x, y = lbfgs_programs.clicks()
    right = (x @ result["points"][-1][:-1] + result["points"][-1][-1] > 0) == (y[:, 0] > 0.5)
    assert result["history"]["binary_accuracy"][-1] == pytest.approx(right.mean(), abs=1e-12)


@pytest.mark.full
def test_tables_networks_and_steps_of_ones_own_reach_a_lower_loss_and_it_is_the_one_of_evaluate(chief):
    for name, outcome in chief(lbfgs_programs.kinds_of_models).items():
        assert outcome["reached"] < 0.8 * outcome["before"], name
        assert outcome["seen"] == pytest.approx(outcome["reached"], abs=1e-12), name


@pytest.mark.full
def test_the_same_rows_have_the_same_minimum_however_they_come(chief):
    """It stops where a step of length d would lower the loss by less than its rounding.

    The loss is about 1 and its curvature h that of 60 normal rows, above 1/2: h d^2 / 2 = 2^-52 is d = 3e-8.
    """
    result = chief(lbfgs_programs.kinds_of_data)
    for name, weights in result["found"].items():
        np.testing.assert_allclose(weights, result["best"], rtol=0, atol=3e-8, err_msg=name)


@pytest.mark.full
def test_a_dataset_of_the_caller_is_left_as_it_was(chief):
    """A filter that draws may leave other batches in the next pass, which `fit` must find."""
    assert chief(lbfgs_programs.distributed) == [None, None]


def test_batch_normalization_has_the_statistics_of_the_last_step(chief):
    """All rows are one batch, so that its mean and variance are those of the data."""
    reached, seen = chief(lbfgs_programs.normalized)
    assert seen == pytest.approx(reached, rel=1e-9)


@pytest.mark.full
def test_no_gradient_is_computed_for_what_rounding_would_hide(chief):
    """A parabola: a few steps, and then at most one line search that finds nothing."""
    (iterations, gradients, reason), (no_iteration, one_gradient, flat) = chief(lbfgs_programs.ends)
    assert reason == "the loss cannot be reduced further at this floating-point precision"
    assert iterations <= 10 and gradients <= 2 * iterations + 10
    assert (no_iteration, one_gradient, flat) == (0, 1, "the gradient is within `gradient_tolerance`")


@pytest.mark.full
def test_what_it_is_not_for_is_refused_with_the_reason(chief):
    said = chief(lbfgs_programs.refusals)
    expected = {
        "random": "draws random numbers",
        "not compiled": "Call `model.compile",
        "mixture": "neither all means nor all sums",
        "constraint": "has a constraint",
        "rounded": "`transfer_dtype` rounds them",
        "endless": "`dataset` must be finite",
        "arrays": "from_tensor_slices",
        "empty": "`dataset` is empty",
        "single rows": "is not batched",
        "no number": "The loss is nan at the initial weights",
        "alone": "in the scope of a `ParameterServerStrategy`",
    }
    assert {name: words for name, words in expected.items() if words not in said[name]} == {}, said
