"""Packs of unequal parts need little padding."""

import pytest

from tfdist_ext._src.sharding.packs import common_length, plan_packs

pytestmark = pytest.mark.quick


def test_a_pack_of_whole_variables_closes_when_all_ranks_have_as_much():
    lengths = [[0, 0, 90], [100, 0, 0], [0, 100, 0], [0, 0, 100], [50, 50, 50]]
    assert plan_packs(lengths, 150) == [[4], [3, 2, 1], [0]]
    assert plan_packs(lengths, 151) == [[4, 3, 2, 1], [0]]


@pytest.mark.parametrize(
    ("lengths", "to_gather", "to_sum"),
    [
        ([10_001, 10_000, 10_000], 10_001, 10_001),
        ([10_000, 0, 0, 0], 0, 0),
        # Padding sends 40,000 elements, three broadcasts 30,000, and an all-reduce 60,000.
        ([10_000, 10_000, 10_000, 0], 0, 10_000),
        ([90_000, 10_000, 10_000, 10_000], 10_000, 10_000),
    ],
)
def test_the_common_length_has_the_least_traffic(lengths, to_gather, to_sum):
    assert (common_length(lengths, 1), common_length(lengths, 2)) == (to_gather, to_sum)
