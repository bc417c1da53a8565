"""Arrays that travel in an all-reduce of another dtype are summed exactly."""

import numpy as np
import pytest

from tfdist_ext._src.collectives import mixed_sums

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    "workers",
    [
        np.array([[2**62 + 1, -1, 0], [1, -(2**40), 0], [0, 3, -7]]),
        np.array([[2**30, -5, 1], [7, 4, 1]], np.int32),
        np.array([[1 + 2.0**-52, np.inf, 1e300], [2.0**-51, 1, np.nan]]),
    ],
)
def test_sums_are_exact(workers):
    buckets = [[own[0], own[1:].reshape(2, 1)] for own in workers]
    total = sum(mixed_sums.encode(own, np.float32, rank, len(buckets)) for rank, own in enumerate(buckets))
    scalar, matrix = mixed_sums.decode(total, buckets[0])
    expected = workers.sum(axis=0, dtype=workers.dtype)
    np.testing.assert_array_equal(scalar, expected[0], strict=True)
    np.testing.assert_array_equal(matrix, expected[1:, None], strict=True)


def test_only_small_buckets_travel_and_only_in_wide_floats():
    small, large = [np.zeros(100, np.float64)], [np.zeros(9999, np.float32)]
    assert mixed_sums.carrier_of([small, large], 2) == (1, [0])
    assert mixed_sums.carrier_of([small, large], 256) == (1, [])
    assert mixed_sums.carrier_of([small, [np.zeros(9999, np.float16)]], 2) == (1, [])
