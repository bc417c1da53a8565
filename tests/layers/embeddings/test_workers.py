"""What tables that are sharded over workers send, store, save and reject."""

import collections
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, optimizers

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored.optimizer_arguments import MixedLossScale
from tfdist_ext._src.base import compat
from tfdist_ext.layers import ShardedEmbedding

pytestmark = pytest.mark.processes
IDS, LABELS = np.array([[0, 199], [33, 0], [70, 70], [150, 3]]), np.ones((4, 1))


def ranker(strategy, num_tables=2, optimizer=lambda: "adagrad", sharded=True, tie=lambda x, table: x):
    keras.utils.set_random_seed(1)
    with oracle.scope_of(strategy):
        ids = keras.Input((2,), dtype="int64")
        tables = [
            ShardedEmbedding(200, 2 + i, shard_over_workers=sharded, name=f"t{i}") for i in range(num_tables)
        ]
        # Lookup tables between the lookups must not separate them.
        mapped = [layers.IntegerLookup(vocabulary=[70])(ids) if i > 1 else ids for i in range(num_tables)]
        x = layers.Concatenate()([table(mapped[i][:, i % 2]) for i, table in enumerate(tables)])
        model = keras.Model(ids, layers.Dense(1)(tie(x, tables[0])))
        model.compile(optimizer(), "mse")
    return model


def count_collectives():
    strategy, counts = tfdist_ext.MultiWorkerMirroredStrategy(), []
    group = strategy.process_group
    for sharded, num_tables in ((True, 2), (True, 7), (False, 7)):
        model = ranker(strategy, num_tables, sharded=sharded)
        model.train_on_batch(IDS, LABELS)
        with mock.patch.object(group, "_submit", wraps=group._submit) as submit:
            model.train_on_batch(IDS, LABELS)
        counts.append(dict(collections.Counter(call.args[0] for call in submit.call_args_list)))
    return counts


@pytest.mark.full
def test_messages_do_not_grow_with_the_number_of_tables(worker_pool):
    expected = [{"all_to_all": 3, "all_reduce": 1}] * 2 + [{"all_gather": 1, "all_reduce": 1}]
    assert worker_pool.run(count_collectives, timeout_seconds=240) == [expected] * 2


def train_on_an_invalid_id():
    model = ranker(tfdist_ext.MultiWorkerMirroredStrategy())
    model.train_on_batch(IDS, LABELS)
    state = [*model.weights, *model.optimizer.variables]
    before = [variable.numpy() for variable in state]
    with pytest.raises(
        tf.errors.InvalidArgumentError, match="`t1/embeddings` with 200 rows.* 200 on worker:1"
    ):
        model.train_on_batch(np.where(IDS == 3, 200, IDS), LABELS)
    np.testing.assert_equal([variable.numpy() for variable in state], before)
    model.train_on_batch(IDS, LABELS)
    return int(model.optimizer.iterations), [
        compat.stored(v).shard.shape[0] for v in state if v.shape[:1] == [200]
    ]


def test_an_invalid_id_fails_on_every_worker_and_applies_nothing(worker_pool):
    for iterations, shard_rows in worker_pool.run(train_on_an_invalid_id, timeout_seconds=240):
        assert (iterations, shard_rows) == (2, [100] * 4)


def train_and_save(folder, distributed=True):
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if distributed else None
    model = ranker(strategy, optimizer=lambda: optimizers.SGD(0.1, use_ema=True, ema_momentum=0.5))
    data, callbacks = oracle.batched((IDS, LABELS), 2), [keras.callbacks.SwapEMAWeights()]
    history = model.fit(
        data, epochs=2, validation_data=data, callbacks=callbacks, shuffle=False, verbose=0
    ).history
    model.save(f"{folder}/model.keras")
    model.export(f"{folder}/export", verbose=False)
    with oracle.scope_of(strategy):
        loaded = keras.models.load_model(f"{folder}/model.keras")
    return history["val_loss"], model(IDS).numpy(), loaded.predict(IDS, verbose=0)


@pytest.mark.full
def test_saved_and_exported_models_hold_the_whole_table(worker_pool, tmp_path):
    (tmp_path / "one").mkdir()
    losses, expected, _ = train_and_save(tmp_path / "one", distributed=False)
    for history, *outputs in worker_pool.run(train_and_save, timeout_seconds=240, folder=str(tmp_path)):
        np.testing.assert_allclose(history, losses, atol=1e-6)
        np.testing.assert_allclose(outputs, [expected] * 2, atol=1e-6)
    served = tf.saved_model.load(tmp_path / "export")
    np.testing.assert_allclose(served.serve(IDS), expected, atol=1e-6)


def custom_loop(distributed=True):
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if distributed else tf.distribute.get_strategy()
    model = ranker(strategy, optimizer=lambda: optimizers.SGD(0.1))

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = keras.losses.MeanSquaredError()(y, model(x))
        model.optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)

    for batch in strategy.experimental_distribute_dataset(oracle.batched((IDS, LABELS), 3)):
        tf.function(strategy.run)(step, batch)
        strategy.run(step, batch)
    return model.get_weights()


@pytest.mark.full
def test_a_custom_loop_equals_one_device(worker_pool):
    for weights in worker_pool.run(custom_loop, timeout_seconds=240):
        for actual, expected in zip(weights, custom_loop(distributed=False), strict=True):
            np.testing.assert_allclose(actual, expected, atol=1e-6)


def misuse(name, folder):
    strategy, options, callbacks = tfdist_ext.MultiWorkerMirroredStrategy(), {}, []
    uses = {
        "tied": lambda x, table: x + tf.reduce_sum(table.embeddings),
        "loop": lambda x, table: x + tf.reduce_sum(tf.map_fn(table, tf.range(2), tf.float32)),
    }
    if name in uses:
        options["tie"] = lambda x, table: layers.Lambda(uses[name], (5,), arguments={"table": table})(x)
    optimizers = {"lamb": lambda: "lamb", "loss scale": lambda: MixedLossScale(0.1)}
    model = ranker(strategy, optimizer=optimizers.get(name, lambda: "sgd"), **options)
    if name == "chief loads" and strategy.process_group.rank == 0:
        model.get_layer("t0").set_weights([np.ones((200, 2))])
    if name == "backup":
        callbacks.append(keras.callbacks.BackupAndRestore(folder))
    with pytest.raises((NotImplementedError, tfdist_ext.ConfigurationMismatchError)) as raised:
        model.fit(IDS, LABELS, callbacks=callbacks, verbose=0)
    return str(raised.value)


@pytest.mark.ci_cases("backup-TrainingCheckpointManager")
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("tied", "cannot read all of it"),
        ("loop", "Move the lookup out"),
        ("lamb", "`Lamb` may use norms"),
        pytest.param("loss scale", "`MixedLossScale` may use norms", marks=pytest.mark.full),
        ("chief loads", "load weights on every worker"),
        ("backup", "TrainingCheckpointManager"),
    ],
)
def test_unsupported_uses_fail_before_training(name, message, worker_pool, tmp_path):
    assert all(
        message in text
        for text in worker_pool.run(misuse, timeout_seconds=240, name=name, folder=str(tmp_path))
    )
