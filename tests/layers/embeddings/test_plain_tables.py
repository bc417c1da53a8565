"""With `shard_tables`, a model with Keras' own embedding layers computes what it does on one device."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops, optimizers

import tfdist_ext
from tests.layers.embeddings.programs import OPTIMIZERS
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.synchronous.tables import plain_tables

pytestmark = [pytest.mark.processes, pytest.mark.full]

ROWS = 33_000  # With four columns of float64, just above 1 MiB.
# Batches of 8, 8 and 1, with repeated and negative IDs.
IDS = np.random.default_rng(0).choice([0, 1, 700, 9_000, 17_000, 25_000, ROWS - 1, -2], (17, 3))
LABELS = np.random.default_rng(1).normal(size=(17, 1))


def pooled(table, ids):
    return ops.sum(table(ids), 1)


def tied(table, ids):
    return ops.matmul(pooled(table, ids), ops.transpose(table.embeddings))[:, ::9_000]


def in_a_loop(table, ids):
    def add(column, total):
        return column + 1, total + table(ids[:, column])

    return tf.while_loop(lambda column, _: column < 3, add, (tf.constant(1), table(ids[:, 0])))[1]


USES = {
    "lookup": pooled,
    "positions": lambda table, ids: ops.sum(
        table(ops.array([0, 25_000, 0])) * ops.cast(ids[..., None] % 3, "float64"), 1
    ),
    "ragged": lambda table, ids: tf.reduce_sum(table(tf.ragged.boolean_mask(ids, ids > 1)), 1),
    "sparse": lambda table, ids: ops.sum(table(tf.sparse.from_dense(ids)), 1),
    "tied": tied,
    "take": lambda table, ids: ops.sum(ops.take(table.embeddings, ids, 0), 1),
    "loop": in_a_loop,
    "function": lambda table, ids: tf.function(lambda some: pooled(table, some))(ids),
}


class Scorer(keras.Model):
    def __init__(self, use="lookup", **options):
        super().__init__()
        self.use, self.items, self.top = use, layers.Embedding(ROWS, 4, **options), layers.Dense(1)
        self.small = layers.Embedding(7, 4)

    def call(self, ids):
        return self.top(ops.tanh(10 * USES[self.use](self.items, ids) + self.small(ids[:, 0] % 7)))


def sharding(**options):
    return tfdist_ext.MultiWorkerMirroredStrategy(
        shard_tables=True, **{"match_single_device": True, **options}
    )


def train(is_sharded, use="lookup", optimizer="adagrad", strategy=(), compiled=(), lora=False):
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    with oracle.scope_of(sharding(**dict(strategy)) if is_sharded else None):
        keras.utils.set_random_seed(1)
        model = Scorer(use)
        model.items.build()
        if lora:
            model.items.enable_lora(2)
        model.compile(OPTIMIZERS[optimizer](), "mse", **dict(compiled))
    with mock.patch.object(plain_tables, "logging") as log:
        losses = model.fit(IDS, LABELS, batch_size=8, epochs=2, shuffle=False, verbose=0).history["loss"]
        results = [losses, model.predict(IDS, batch_size=8, verbose=0), *model.get_weights()]
    tables = [v for v in (*model.weights, *model.optimizer.variables) if v.shape == (ROWS, 4)]
    return results, [storage_of(v).local_part.shape[0] for v in tables], log.warning.call_count


CASES = {
    **{use: {"use": use} for use in USES},
    **{name: {"optimizer": name} for name in OPTIMIZERS.keys() - {"adagrad", "lazy"}},
    "two devices": {"use": "positions", "optimizer": "clipnorm", "devices": 2},
    "two devices, tied": {"use": "tied", "devices": 2},
    "late lora": {"lora": True},
    "summed": {"optimizer": "sgd", "strategy": {"match_single_device": False}},
    "sharded weights": {"use": "tied", "strategy": {"shard_weights": True}},
    "sharded optimizer": {"strategy": {"shard_optimizer": True}},
    "eager": {"use": "tied", "compiled": {"run_eagerly": True}},
    "xla": {"compiled": {"jit_compile": True}},
    "executions": {"use": "tied", "compiled": {"steps_per_execution": 2}},
}


@pytest.mark.parametrize("case", sorted(CASES))
def test_training_equals_one_device(case, worker_pool, float64):
    options = dict(CASES[case])
    devices = options.pop("devices", 1)
    expected, *_ = train(False, **options)
    results, rows, warnings = zip(
        *worker_pool.run(train, is_sharded=True, devices=devices, timeout_seconds=240, **options), strict=True
    )
    for found in results:
        for value, reference in zip(found, expected, strict=True):
            # Only the order of float64 sums differs, except that LoRA's weights are float32.
            np.testing.assert_allclose(value, reference, 0, 1e-6 if "lora" in options else 1e-10)
    assert set(np.sum(rows, 0)) == {ROWS}
    gathers = options.get("use") in ("tied", "take", "loop", "function") or "lora" in options
    assert warnings == (gathers, 0)


def build_tables():
    kinds = [{}, {"embeddings_regularizer": "l2"}, {"embeddings_constraint": "unit_norm"}, {"lora_rank": 2}]
    with sharding().scope(), mock.patch.object(plain_tables, "logging") as log:
        tables = [layers.Embedding(ROWS, 8, **options) for options in kinds * 2] + [layers.Embedding(ROWS, 7)]
        with keras.StatelessScope():  # As in `fit`, where the variables get their values after `build`.
            for table in tables[:4]:
                table.build()
        for table in tables[4:]:
            table.build()
    is_sharded = [any(storage_of(v).exchanges_rows for v in table.weights) for table in tables]
    return is_sharded, [call.args[1] for call in log.warning.call_args_list]


def test_tables_that_every_step_reads_whole_stay_replicated(worker_pool):
    (is_sharded, warnings), second = worker_pool.run(build_tables, timeout_seconds=240)
    assert is_sharded == [True, False, False, False] * 2 + [False] and second == (is_sharded, [])
    for reason, warning in zip(["regularizer", "constraint", "LoRA"] * 2, warnings, strict=True):
        assert reason in warning


def use_outside_of_steps():
    with sharding().scope():
        table = layers.Embedding(ROWS, 8)
        model = keras.Sequential([keras.Input((3,), dtype="int64"), table, layers.Flatten(), layers.Dense(1)])
        with tf.GradientTape() as tape:
            total = ops.sum(table(np.array([5, 5, 20_000])))
        gradient = tf.convert_to_tensor(tape.gradient(total, table.embeddings)).numpy()
        np.testing.assert_array_equal(tf.function(lambda: table.embeddings * 1)(), table.get_weights()[0])
        with pytest.raises(NotImplementedError, match="`tf.data` function.*remove `shard_tables"):
            tf.data.Dataset.range(4).batch(2).map(table)
        model.compile(optimizers.Lamb(), "mse")
        with pytest.raises(NotImplementedError, match="`Lamb`.*remove `shard_tables"):
            model.train_on_batch(IDS, LABELS)
        table.embeddings.constraint = keras.constraints.UnitNorm()
        model.compile("sgd", "mse")
        with pytest.raises(ValueError, match="Pass `embeddings_constraint`"):
            model.train_on_batch(IDS, LABELS)
    with pytest.raises(ValueError, match="`shard_tables` is unsupported with"):
        sharding(layout=tfdist_ext.Layout(tensor=2))
    return gradient[[4, 5, 20_000], 0].tolist()


def test_other_uses_work_or_name_the_fix(worker_pool):
    assert worker_pool.run(use_outside_of_steps, timeout_seconds=240) == [[0, 2, 1]] * 2
