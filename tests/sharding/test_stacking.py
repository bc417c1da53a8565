"""Stacks give each table the result that it has by itself, with operations that do not grow with their number."""

import collections

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.row_update import updating_shards_and_rows
from tfdist_ext._src.sharding.stacking import Parts, joined
from tfdist_ext._src.sharding.table_stack import TableStack

pytestmark = pytest.mark.quick


def test_a_routing_is_reused_only_for_the_same_ids():
    stack, ids = TableStack([RowLayout.contiguous([2, 2])] * 2), np.array([3, 0, 3])
    first = stack.route(ids, np.array([2, 1]))
    assert stack.route(ids.copy(), np.array([2, 1])) is first
    assert stack.route(ids, np.array([1, 2])).counts.tolist() == [[0, 1], [1, 1]]
    ids[0] = 1
    assert stack.route(ids, np.array([1, 2])).counts.tolist() == [[1, 1], [0, 1]]


def test_joining_undoes_only_a_whole_split_of_a_stack():
    with tf.Graph().as_default():
        whole = tf.zeros([3, 3])
        parts = Parts(tf.constant([1, 0, 2], tf.int64)).split(whole)
        assert joined(parts) is whole
        for others in (parts[:2], parts[::-1], tf.split(whole, [1, -1])):
            assert joined(others).op.type == "ConcatV2"


OPTIMIZERS = [keras.optimizers.Adagrad, keras.optimizers.Nadam, tfdist_ext.optimizers.RowWiseAdagrad]


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_the_rule_runs_once_for_a_stack_and_updates_each_table_as_by_itself(kind):
    def train(sizes):
        tables = [keras.Variable(np.ones((n, 2)), dtype="float64", name="embeddings") for n in sizes]
        for table in tables:
            sparse_gradients.mark_lazy(table)
        optimizer = kind(0.1)
        optimizer.build(tables)

        @tf.function
        def step():
            rows = [tf.constant(np.random.default_rng(n).random((2, 2))) for n in sizes]
            gradients = [
                tf.IndexedSlices(own, tf.constant([n - 1, 0])) for own, n in zip(rows, sizes, strict=True)
            ]
            with updating_shards_and_rows(optimizer, lambda _, gradient: [gradient], True):
                optimizer.apply(gradients, tables)

        step(), step()
        types = collections.Counter(op.type for op in step.get_concrete_function().graph.get_operations())
        return [table.numpy() for table in tables], types["Sqrt"]

    together, num_roots = train([3, 9, 4])
    for table in together:
        (alone,), expected = train([len(table)])
        np.testing.assert_allclose(table, alone, rtol=1e-14)
        assert num_roots == expected > 0
