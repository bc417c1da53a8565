"""Stacked tables are divided evenly into few blocks, and their keys identify their IDs."""

import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.layers.dynamic_embedding import partitioned
from tfdist_ext._src.sharding.dynamic import keys
from tfdist_ext._src.sharding.members import Members

pytestmark = pytest.mark.quick
SIZES = {
    "equal": [10**6] * 26,
    "many equal": [10**6] * 260,
    "geometric": np.geomspace(3, 5e7, 260).astype(int).tolist(),
    "one giant": [10**9, *[100] * 99],
}


@pytest.mark.parametrize("num_shards", [1, 2, 3, 8, 64])
@pytest.mark.parametrize("name", SIZES)
def test_shards_are_even(name, num_shards):
    fixed = Members.of("", map(str, SIZES[name]), SIZES[name])
    raw = Members.of("", fixed.names, *zip(*map(partitioned, SIZES[name]), strict=True))
    for members in (fixed, raw):
        layout = members.layout(total := members.sizes.sum(), num_shards)
        assert layout.num_rows == total and len(layout.blocks) < 3500
        assert max(layout.shard_sizes) < 1.06 * total / num_shards
    last_rows = (raw.sizes // raw.units).repeat(raw.units).cumsum() - 1
    owners = raw.layout(raw.count, num_shards).locate(np.arange(raw.count))[0]
    np.testing.assert_array_equal(layout.locate(last_rows)[0], owners)


def test_stacked_keys_are_invertible_and_sorted_by_partition():
    random = np.random.default_rng(0)
    ids = np.array([*range(-5000, 5000), -(2**55), 2**55 - 1, *random.integers(-(2**55), 2**55, 1000)])
    tables = random.choice([0, 127, 128, 255], len(ids))
    found = keys.stacked_keys(tf.constant(ids), tf.constant(tables)).numpy()
    np.testing.assert_array_equal(keys.ids_in_stack(found), ids)
    np.testing.assert_array_equal(keys.tables_in_stack(found), tables)
    partitions = keys.partition_in_stack(np.sort(found), np.full(256, 5))
    assert (np.diff(partitions) >= 0).all()
    # 20 partitions expect 550 keys each, with a standard deviation of 23.
    assert (abs(np.unique(partitions, return_counts=True)[1] - 550) < 100).all()


def test_ids_that_differ_only_in_their_first_byte_have_different_keys():
    ids = (np.arange(256)[:, None] << 56) + np.arange(100)
    assert len(np.unique(keys.stacked_keys(tf.constant(ids), tf.constant(0, tf.int64)))) == ids.size
