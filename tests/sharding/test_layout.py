"""Layouts hold every row once, and balance size and load."""

import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.variable import RowShardedVariable, locate

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("num_shards", [1, 2, 3, 8])
@pytest.mark.parametrize("num_rows", [1, 5, 128, 1001, 70_001])
def test_every_row_has_one_place(num_rows, num_shards):
    layout, ids = RowLayout.interleaved(num_rows, num_shards), np.arange(num_rows)
    owners, rows = layout.locate(ids)
    assert max(layout.shard_sizes) - min(layout.shard_sizes) <= 1
    np.testing.assert_array_equal(locate(layout, tf.constant(ids)), (owners, rows))
    for shard, size in enumerate(layout.shard_sizes):
        assert rows[owners == shard].tolist() == list(range(size))
        blocks = list(layout.blocks_of(shard, max_rows=100))
        assert all(block.size <= 100 and rows[block.start] == block.offset for block in blocks)
        assert [i for b in blocks for i in range(b.start, b.start + b.size)] == ids[owners == shard].tolist()


@pytest.mark.parametrize("num_shards", [2, 4, 16])
@pytest.mark.parametrize("exponent", [0.8, 1.1])
def test_frequency_sorted_ids_load_all_shards_alike(exponent, num_shards):
    frequency = np.arange(1, 2**20 + 1) ** -exponent
    is_in_batch = 1 - (1 - frequency / frequency.sum()) ** 4096

    def imbalance(layout):
        loads = np.bincount(layout.locate(np.arange(2**20))[0], is_in_batch)
        return loads.max() / loads.mean()

    assert imbalance(RowLayout.interleaved(2**20, num_shards)) < 1.2
    assert imbalance(RowLayout.contiguous([2**20 // num_shards] * num_shards)) > 1.6


def test_a_variable_reads_and_assigns_in_table_order():
    layout, whole = RowLayout.interleaved(700, 3), np.arange(1400.0, dtype="float32").reshape(700, 2)
    table = RowShardedVariable([tf.Variable(tf.zeros([n, 2])) for n in layout.shard_sizes], layout, "table")
    table.assign(whole).assign_add(whole)
    for value in (table.numpy(), tf.convert_to_tensor(table), table * 1, table[:]):
        np.testing.assert_array_equal(value, 2 * whole)
