"""Embedding tables on parameter servers: results, transfers, errors and exports."""

import numpy as np
import pytest
import tensorflow as tf

from tests.layers.embeddings import server_programs
from tests.parameter_server.in_process.conftest import chief as chief
from tests.support.tiers import short
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.variable import RowShardedVariable

CASES = {
    "chained and lazy": {"model": "Chained", "optimizer": "lazy"},
    "sparse": {"is_sparse": True},
    "contiguous": {"is_large": False, "optimizer": "global_clipnorm"},
    **{name: {"optimizer": name} for name in ("adamw", "clipnorm", "scaled", "accumulated")},
    **{name: {"model": name} for name in ("Tied", "InBatchNegatives")},
}


@pytest.mark.full
@pytest.mark.parametrize("name", CASES)
def test_synchronous_rounds_equal_one_device(chief, name):
    chief(server_programs.equals_one_device, **CASES[name])


@pytest.mark.full
@pytest.mark.parametrize("is_partitioned", [False, True])
def test_large_tables_are_never_created_or_read_whole(chief, is_partitioned):
    chief(server_programs.never_whole, is_partitioned=is_partitioned)


@pytest.mark.full
def test_interleaved_tables_are_saved_and_exported(chief, tmp_path):
    expected = chief(server_programs.saved_and_exported, folder=str(tmp_path))
    for name in ("exported", "saved"):
        loaded = tf.saved_model.load(str(tmp_path / name))
        (served,) = loaded.signatures["serving_default"](tf.constant(server_programs.IDS)).values()
        np.testing.assert_array_equal(served, expected)


@pytest.mark.full
@pytest.mark.parametrize(
    ("many", "optimizer"),
    [(4, "lazy"), (26, "adagrad")],
)
def test_transfers_do_not_grow_with_the_number_of_tables(chief, many, optimizer):
    few, more = (chief(server_programs.transfers, num_tables=n, optimizer=optimizer) for n in (2, many))
    assert few == more


@pytest.mark.full
@pytest.mark.parametrize(("transfer_dtype", "value_bytes"), [(None, 8), ("bfloat16", 2)])
def test_rows_of_a_shared_table_are_transferred_and_counted_once(chief, transfer_dtype, value_bytes):
    one_row, twelve_rows = chief(server_programs.bytes_per_step, num_lookups=2, transfer_dtype=transfer_dtype)
    assert list(twelve_rows - one_row) == [11 * (5 * value_bytes + 4)] * 2


@pytest.mark.parametrize("kind", short(["sharded"], ["sharded", "small", "large"]))
def test_an_invalid_id_is_named_and_applies_nothing(chief, kind):
    chief(server_programs.invalid_id, kind=kind, policy="asynchronous" if kind == "large" else "synchronous")


@pytest.mark.full
def test_dense_updates_are_reported_once(chief):
    assert chief(server_programs.dense_update_warnings) == 1


def test_an_interleaved_variable_acts_as_a_plain_one(tmp_path):
    layout, plain = RowLayout.interleaved(300, 2), tf.Variable(tf.reshape(tf.range(600.0), [300, 2]))
    table = RowShardedVariable([tf.Variable(tf.zeros([n, 2])) for n in layout.shard_sizes], layout, "table")
    tf.train.Checkpoint(table=table).read(tf.train.Checkpoint(table=plain).write(str(tmp_path / "plain")))
    ids = tf.constant(server_programs.IDS)
    for use in (
        lambda v: v.sparse_read(ids),
        lambda v: tf.gather(v, ids),
        lambda v: tf.nn.embedding_lookup(v, ids, max_norm=200.0),
        lambda v: tf.nn.embedding_lookup(v, [40, 3]),
        lambda v: tf.nn.embedding_lookup_sparse(v, tf.sparse.from_dense(ids), None),
        lambda v: tf.nn.safe_embedding_lookup_sparse(v, tf.sparse.from_dense(ids)),
        lambda v: v.scatter_add(tf.IndexedSlices(tf.ones([3, 2]), ids[0])).read_value(),
        lambda v: tf.nest.map_structure(lambda shard: shard, v, expand_composites=True)[30:100],
    ):
        for run in (use, tf.function(use, autograph=False)):
            np.testing.assert_array_equal(run(table), run(plain))
    path = tf.train.Checkpoint(table=table).write(str(tmp_path / "sharded"))
    np.testing.assert_array_equal(tf.train.load_variable(path, "table/.ATTRIBUTES/VARIABLE_VALUE"), plain)


@pytest.mark.full
@pytest.mark.parametrize(
    "options",
    [{"policy": "merged 1"}, {"policy": "asynchronous", "push_every_steps": 2, "fetch_every_steps": 2}],
)
def test_combined_pushes_keep_their_rows(chief, options):
    chief(server_programs.rows_are_applied_once, **options)
