"""Collectives among some tasks of a group, and the two halves of the ring."""

import numpy as np
import pytest

from tests.collectives.groups import connected, each
from tfdist_ext import errors
from tfdist_ext._src.collectives.subgroup import Subgroup

pytestmark = pytest.mark.quick


def test_rows_and_columns_of_a_grid_do_not_mix():
    def sums(group):
        row = Subgroup(group, [group.rank // 2 * 2, group.rank // 2 * 2 + 1])
        column = Subgroup(group, [group.rank % 2, group.rank % 2 + 2])
        order = [row, column] if group.rank % 3 else [column, row]
        futures = {one: one.submit_all_reduce(np.full(99, 10**group.rank), name="sum") for one in order}
        return [set(futures[one].result()) for one in (row, column)]

    with connected(4, direct_threshold_bytes=8, ring_chunk_bytes=64) as groups:
        assert each(groups, sums) == [[{11}, {101}], [{11}, {1010}], [{1100}, {101}], [{1100}, {1010}]]


def test_errors_name_the_task_of_the_whole_group():
    with connected(3) as groups:
        groups[2].close()
        with pytest.raises(errors.PeerLostError, match="worker:2 left"):
            Subgroup(groups[0], [0, 2]).barrier("pair")


@pytest.mark.parametrize("bounds", [[0, 50], [0, 20, 50], [0, 0, 50, 50], [0, 7, 7, 30, 50]])
def test_reduce_scatter_then_gather_is_an_all_reduce(bounds):
    def halves(group):
        own, buffer = slice(*bounds[group.rank : group.rank + 2]), np.full(50, np.nan)
        values = np.arange(50.0) * 2**group.rank
        buffer[own] = group.submit_reduce_scatter(values, bounds, name="sum").result()[own]
        return group.submit_gather_segments(buffer, bounds, name="gather").result()

    with connected(len(bounds) - 1, ring_chunk_bytes=64) as groups:
        for result in each(groups, halves):
            np.testing.assert_array_equal(result, np.arange(50.0) * (2 ** len(groups) - 1))
