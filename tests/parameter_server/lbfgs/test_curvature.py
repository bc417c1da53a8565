"""The direction from products of vectors is the one from the vectors."""

import hypothesis
import numpy as np
import pytest
from hypothesis import strategies as st

from tests.parameter_server.lbfgs import by_hand
from tfdist_ext._src.parameter_server.lbfgs.curvature import Curvature

pytestmark = pytest.mark.quick


@hypothesis.given(
    seed=st.integers(0, 2**32 - 1),
    size=st.integers(1, 5),
    num_steps=st.integers(0, 12),
    length=st.integers(2, 9),
)
def test_the_direction_is_that_of_the_two_loops(seed, size, num_steps, length):
    """On a quadratic whose curvatures lie between 1 and 4: pairs are well conditioned, and 1e-9 is for rounding."""
    random = np.random.default_rng(seed)
    curvatures = random.uniform(1.0, 4.0, length)
    vectors, curvature, pairs = np.zeros([2 * size + 1, length]), Curvature(size), []
    vectors[-1] = random.normal(size=length)
    curvature.note_gradient(vectors @ vectors[-1])
    for _ in range(num_steps):
        step, number = random.normal(size=length), curvature.next_pair
        change = curvatures * step
        vectors[[number, size + number, 2 * size]] = step, change, vectors[-1] + change
        curvature.note_pair(number, vectors @ vectors[[number, size + number, 2 * size]].T)
        pairs = [*pairs, (step, change)][-size:]
    expected = by_hand.direction(pairs, vectors[-1])
    np.testing.assert_allclose(
        curvature.direction() @ vectors, expected, rtol=0, atol=1e-9 * np.abs(vectors).max()
    )
    assert curvature.is_empty == (num_steps == 0)


def test_a_pair_without_positive_curvature_is_left_out():
    """Step (1, 0) over which the gradient went from (1, 1) to (0, 1): the slope along it fell."""
    curvature = Curvature(2)
    vectors = np.zeros([5, 2])
    vectors[0], vectors[2], vectors[4] = (1, 0), (-1, 0), (0, 1)
    curvature.note_pair(0, vectors @ vectors[[0, 2, 4]].T)
    assert curvature.is_empty and curvature.next_pair == 0
    np.testing.assert_array_equal(curvature.direction() @ vectors, [0, -1])
