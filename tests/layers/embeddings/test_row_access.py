"""Rows of a sharded table are read and assigned as those of a `tf.Variable`, without gathering the table."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.layers.embeddings import checkpoint_programs
from tests.layers.embeddings.row_wise_programs import strategy_of
from tests.layers.embeddings.test_checkpoints import run
from tests.support.tiers import short
from tfdist_ext.layers import ShardedEmbedding

__all__ = ["run"]

ROWS = np.arange(6, dtype="float32").reshape(2, 3) + 1


def slices(values, ids):
    return tf.IndexedSlices(tf.constant(values), tf.constant(ids))


def value_of(variable):
    return variable.value if isinstance(variable, keras.Variable) else variable


READS = [
    *(lambda v, key=key: v[key] for key in np.s_[3, -1, 30:70, -5:, 90:2:-7, 9:9, 50:9999, np.int32(40)]),
    *(lambda v, key=key: v[key] for key in [np.s_[70, 1], np.s_[:40, -1], np.s_[2:5, None, ::2]]),
    lambda v: v[tf.identity(-2)],
    lambda v: v[tf.identity(30) : tf.identity(70)],
    lambda v: tf.gather(v, [[99, 0], [0, 40]]),
    lambda v: tf.gather(v, 64),
    lambda v: v.sparse_read(tf.zeros([0], tf.int32)),
]
WRITES = [
    lambda v: v[3].assign(ROWS[0]),
    lambda v: v[-1].assign([7.0, 8.0, 9.0]),
    lambda v: v[20:80:3].assign(0.5),
    lambda v: v[65:63:-1].assign(ROWS),
    lambda v: v[40, 1].assign(-4.0),
    lambda v: v[49:51, 1:].assign(ROWS[:, :2]),
    lambda v: value_of(v).scatter_update(slices(ROWS, [98, 1])),
    lambda v: value_of(v).scatter_add(slices(ROWS, [70, 70])),
    lambda v: value_of(v).scatter_sub(slices(2.0, [5, 66])),
    lambda v: value_of(v).scatter_mul(slices(ROWS[None], [[6, 67]])),
    lambda v: value_of(v).scatter_div(slices(ROWS, [7, 68])),
    lambda v: value_of(v).scatter_min(slices(-ROWS, [8, 69])),
    lambda v: value_of(v).scatter_max(slices(1000 * ROWS, [9, 71])),
    lambda v: value_of(v).batch_scatter_update(slices(ROWS, [12, 74])),
    lambda v: value_of(v).scatter_nd_update([[10], [72]], ROWS),
    lambda v: value_of(v).scatter_nd_add([[73, 2], [11, 0], [73, 2]], [1.0, 2.0, 3.0]),
]


def model_of(where, rows):
    keras.config.set_floatx("float32")
    initial = np.arange(3.0 * rows, dtype="float32").reshape(rows, 3)
    with strategy_of(where).scope():
        layer = ShardedEmbedding(rows, 3, shard_over_workers=True, weights=initial)
        model = keras.Sequential([keras.Input((), dtype="int64"), layer])
        model.compile(keras.optimizers.SGD(0.0), "mse")
    return model, layer.embeddings, tf.Variable(initial)


def as_a_variable(where, rows, is_traced=False):
    with checkpoint_programs.small_limits():
        model, table, plain = model_of(where, rows)

    def call(use):
        return tf.function(lambda: use(table), autograph=False)() if is_traced else use(table)

    invalid = [
        lambda v: v[rows],
        lambda v: v[-rows - 1].assign(0.0),
        lambda v: tf.gather(v, [0, -1]),
        lambda v: v.value.scatter_update(slices(ROWS, [0, rows])),
    ]
    with checkpoint_programs.no_whole_tables():
        for write in WRITES:
            call(lambda v, write=write: write(v) and None)
            write(plain)
        for read in READS:
            np.testing.assert_array_equal(call(read), read(plain), strict=True)
        for use in invalid:
            with pytest.raises(
                tf.errors.InvalidArgumentError, match=f"out of range.*embeddings.* {rows} rows"
            ):
                call(lambda v, use=use: result if tf.is_symbolic_tensor(result := use(v)) else None)
        with pytest.raises((ValueError, tf.errors.InvalidArgumentError)):
            table[3].assign([1.0, 2.0])
        model.fit(np.arange(8), np.zeros((8, 3)), verbose=0)
        np.testing.assert_array_equal(model.predict(np.arange(100), verbose=0), plain[:100])
    np.testing.assert_array_equal(table.numpy(), plain)


JOBS = {
    "workers": {"where": "workers", "rows": 700},
    "3 workers of 2 devices": {"where": "workers", "rows": 100, "num_workers": 3, "devices": 2},
    "interleaved on ps": {"where": "ps", "rows": 700},
    "contiguous on ps": {"where": "ps", "rows": 100},
    "traced on ps": {"where": "ps", "rows": 700, "is_traced": True},
}


@pytest.mark.parametrize("job", short(["workers"], JOBS))
def test_a_table_acts_as_a_variable(run, job):
    run(as_a_variable, **JOBS[job])


def differing_workers():
    model, table, plain = model_of("workers", 700)
    rank = model.distribute_strategy.process_group.rank
    ids = [[699, 0, 40], []][rank]
    np.testing.assert_array_equal(tf.gather(table, ids), plain.numpy()[ids])
    with pytest.raises(tf.errors.InvalidArgumentError, match="700"):
        table[700 * rank]
    for use in (lambda: table[3], lambda: table.value.scatter_add(slices(ROWS, [0, 1]))):
        with pytest.raises(NotImplementedError, match="a step or `tf.function`"):
            tf.function(use, autograph=False)()
    table[3].assign(float(rank))
    with pytest.raises(tfdist_ext.errors.ConfigurationMismatchError, match="last assigned"):
        model.fit(np.arange(8), np.zeros((8, 3)), verbose=0)


@pytest.mark.full
def test_workers_may_read_different_rows_but_must_assign_the_same(run):
    run(differing_workers)
