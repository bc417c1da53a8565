"""Tables that stack equal tables that do not, and small ones spread over the workers."""

import contextlib
from unittest import mock

import keras
import pytest
import tensorflow as tf

import tfdist_ext
from tests.layers.dynamic import programs
from tests.layers.dynamic.test_strategies import assert_same
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.lookups import stacks
from tfdist_ext.layers import DynamicEmbedding, ShardedEmbedding

pytestmark = pytest.mark.processes


@pytest.mark.full
@pytest.mark.usefixtures("float64")
def test_stacks_in_one_process():
    assert_same(programs.run(oracle.mirrored(1), "Stacks"), programs.run(None, "Stacks"))


class TwoUpdates(keras.Model):
    def __init__(self):
        super().__init__()
        self.tables = [DynamicEmbedding(capacity, 1, embeddings_initializer="ones") for capacity in (4, 9)]

    def call(self, ids):
        return tf.concat([table(ids[i:], training=True) for i, table in enumerate(self.tables)], 0)[:, 0]

    def train_step(self, data):
        found = []
        for _ in range(2):
            with tf.GradientTape() as tape:
                found.append(self(data[0]))
                loss = tf.reduce_sum(found[-1] * [1.0, 2.0, 3.0])
            self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {f"row {index}": row for index, row in enumerate(tf.unstack(tf.concat(found, 0), 6))}


@pytest.mark.ci_cases("True")
@pytest.mark.parametrize("in_groups", [False, True])
def test_lookups_of_a_stack_see_the_updates_before_them_and_none_after(in_groups):
    with oracle.mirrored(1).scope():
        model = TwoUpdates()
        model.compile(keras.optimizers.SGD(1.0))
    with (
        programs.small_groups(1) if in_groups else contextlib.nullcontext(),
        mock.patch.object(stacks, "resolve", wraps=stacks.resolve) as resolve,
    ):
        logs = model.train_on_batch(tf.constant([2**40, 7], tf.int64), return_dict=True)
    assert [logs[f"row {index}"] for index in range(6)] == [1, 1, 1, 0, -1, -2]
    assert [len(call.args[0]) for call in resolve.call_args_list][-2:] == [2, 2]


def rows_of_small_tables():
    with tfdist_ext.MultiWorkerMirroredStrategy().scope():
        tables = [
            kind(1, 2, shard_over_workers=True) for kind in [ShardedEmbedding] * 2 + [DynamicEmbedding] * 2
        ]
        for table in tables:
            table.build()
    return [[compat.stored(v).shard.shape[0] for v in table.weights if v.ndim == 2] for table in tables]


def test_small_tables_spread_over_the_workers(worker_pool):
    of_workers = sorted(worker_pool.run(rows_of_small_tables, timeout_seconds=240))
    assert of_workers == [[[0], [1], [0] * 3, [1] * 3], [[1], [0], [1] * 3, [0] * 3]]


def assign_in_a_step():
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    with strategy.scope():
        table = ShardedEmbedding(4, 1, shard_over_workers=True)
        table.build()

    def step():
        if len(strategy.extended.worker_devices) == 1:
            table(tf.constant([0]))
        table.embeddings.value.assign_add(tf.ones([4, 1]))

    with pytest.raises(NotImplementedError, match="outside of `strategy.run`"):
        tf.function(lambda: strategy.run(step))()


@pytest.mark.full
@pytest.mark.parametrize("devices", [1, 2])
def test_a_table_cannot_be_assigned_after_a_lookup_or_by_several_replicas(devices, worker_pool):
    worker_pool.run(assign_in_a_step, devices=devices, timeout_seconds=240)
