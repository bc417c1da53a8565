"""The contract of `Storage` for shards that one process can address."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.lookups.shards import ShardRouting, read_here
from tfdist_ext._src.sharding.lookups.stacks import Request
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.sharding.variable import PartitionedVariable, RowShardedVariable, rows_of_shard
from tfdist_ext.layers import DynamicEmbedding

pytestmark = pytest.mark.quick
TABLE = np.arange(600, dtype="float32").reshape(300, 2)
IDS = np.array([299, 0, 40, 170, 64])


def shards_in(layout):
    return [tf.Variable(rows_of_shard(tf.constant(TABLE), layout, shard)) for shard in range(3)]


def interleaved():
    layout = RowLayout.interleaved(len(TABLE), 3)
    return RowShardedVariable(shards_in(layout), layout, "table")


@pytest.fixture(
    params=[
        lambda: tf.Variable(TABLE),
        lambda: PartitionedVariable(shards_in(RowLayout.contiguous([100] * 3))),
        interleaved,
    ],
    ids=["whole", "contiguous", "interleaved"],
)
def storage(request):
    variable = keras.Variable(TABLE)
    compat.store_in(variable, request.param())
    return storage_of(variable)


def test_the_ids_of_a_stack_read_their_rows(storage):
    other = keras.Variable(TABLE)
    compat.store_in(other, interleaved())
    request = Request([storage, storage_of(other)], [tf.constant(IDS), tf.constant(IDS[::-2])], [(), ()])
    (found,) = read_here([request])
    assert storage.row_spec.is_compatible_with(found)
    np.testing.assert_array_equal(found, TABLE[[*IDS, *IDS[::-2]]])


def test_the_parts_of_a_gradient_match_the_shards_and_join_again(storage):
    parts = storage.split(tf.constant(TABLE))
    for part, shard in zip(parts, storage.shards, strict=True):
        np.testing.assert_array_equal(part, shard.numpy())
    np.testing.assert_array_equal(storage.join_rows(parts), TABLE)

    parts = storage.split(tf.IndexedSlices(tf.constant(TABLE[IDS]), tf.constant(IDS)))
    for part, shard in zip(parts, storage.shards, strict=True):
        np.testing.assert_array_equal(part.values, tf.gather(shard, part.indices))
    whole = storage.join_rows(parts)
    assert sorted(whole.indices.numpy()) == sorted(IDS)
    np.testing.assert_array_equal(whole.values, TABLE[whole.indices])


def test_keys_get_their_rows_when_the_update_is_prepared():
    layer, optimizer = DynamicEmbedding(8, 2), keras.optimizers.SGD()
    with tf.GradientTape() as tape:
        loss = tf.reduce_sum(layer(tf.constant([10**15, 7, 10**15]), training=True))
    storage = storage_of(layer.trainable_variables[0])
    gradient = tape.gradient(loss, storage.variable)
    optimizer.build(layer.trainable_variables)
    assert layer.statistics()["occupied"] == 0
    ((by_rows,),) = storage.to_rows(optimizer, [storage], [storage.split(gradient)])
    assert layer.statistics()["occupied"] == 2
    assert sorted(by_rows.indices.numpy()) == [0, 1]
    assert sorted(by_rows.values.numpy().tolist()) == [[1, 1], [2, 2]]
    with pytest.raises(ValueError, match="must be the `tf.IndexedSlices` of its lookups"):
        storage.split(tf.zeros([8, 2]))


@pytest.mark.parametrize("invalid", [-1, len(TABLE)])
def test_an_index_out_of_range_reaches_no_other_table_of_its_stack(invalid):
    tables = [storage_of(interleaved()) for _ in range(3)]
    routing = ShardRouting(tables, [tf.constant(ids, tf.int32) for ids in ([], [invalid], [])])
    ((index, position),) = [s for s, rows in zip(routing.shards, routing.wanted, strict=True) if len(rows)]
    assert index == 1
    assert not 0 <= tf.concat(routing.wanted, 0)[0] < tables[index].shards[position].shape[0]
