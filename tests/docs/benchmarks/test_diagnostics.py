"""How sure is what the benchmark of diagnostics finds?"""

import random

import pytest

from benchmarks.diagnostics import centre

pytestmark = pytest.mark.processes


def test_the_centre_lies_where_it_is_said_to_in_95_of_100_samples():
    # The centre of each is 3; one in ten values is an outlier. For 20 values the interval leaves out rank sums of up to
    # 52, which chance makes in 4.8 % of samples. Of 2,000 samples that is 0.5 % either way; 2 % are four times as much.
    chance = random.Random(1)
    held = 0
    for _ in range(2000):
        values = [3.0 + chance.gauss(0.0, 1.0) * chance.choice([1] * 9 + [20]) for _ in range(20)]
        found, least, most = centre(values)
        assert least <= found <= most
        held += least <= 3.0 <= most
    assert abs(held / 2000 - 0.952) < 0.02


def test_few_values_lie_between_the_least_and_the_most():
    assert centre([3.0, 1.0, 2.0]) == (2.0, 1.0, 3.0)
    assert centre([1.5]) == (1.5, 1.5, 1.5)


def test_one_outlier_hardly_moves_the_centre():
    # 903 means, of which 21 are 0 and 20 are 0.5. The 42 with the outlier move the middle one by 21 places, out of the
    # zeros; the mean of all values is 23.8.
    assert centre([*range(-20, 21), 1000.0])[0] == 0.5
