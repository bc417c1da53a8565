"""The recovery mode is chosen at the start, and what cannot regroup is an error before any step."""

import keras
import numpy as np
import pytest
import tensorflow as tf
from absl import logging

import tfdist_ext
from tests.conformance.matrix.boundary import CentersIfStatic
from tfdist_ext import checkpoint
from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.elastic import membership
from tfdist_ext._src.synchronous.elastic import setup
from tfdist_ext.testing import WorkerPool

pytestmark = pytest.mark.processes


def unsupported(folder):
    """Returns the error of each unsupported use, and the number of updates after one supported `fit`."""
    membership.START_GRACE_SECONDS = 120
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(elastic=tfdist_ext.Elastic(min_workers=1))
    x = np.ones((8, 2), "float32")
    dataset = tf.data.Dataset.from_tensor_slices((x, x)).batch(4)
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])
        model.compile("sgd", "mse")

    def fit(data=dataset, *callbacks):
        model.fit(data, verbose=0, shuffle=False, callbacks=list(callbacks))

    def by_file():
        options = tf.data.Options()
        options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.FILE
        fit(dataset.with_options(options))

    def saved_iterator():
        state = checkpoint.TrainingState(model, dataset, input_position="iterator")
        fit(state.dataset, checkpoint.TrainingCheckpointManager(state, folder).keras_callback())

    def sharded_table():
        with strategy.scope():
            tfdist_ext.layers.ShardedEmbedding(10, 2, shard_over_workers=True).build((None,))

    uses = {
        "Custom training loops": [
            lambda: strategy.run(lambda: tf.ones([])),
            lambda: strategy.reduce("SUM", tf.ones([]), axis=None),
            lambda: iter(strategy.experimental_distribute_dataset(dataset)),
            lambda: model.train_on_batch(x, x),
        ],
        "distribute_datasets_from_function": [
            lambda: strategy.distribute_datasets_from_function(lambda _: dataset)
        ],
        "auto_shard_policy=FILE": [by_file],
        "input_position": [saved_iterator],
        "shard_over_workers": [sharded_table],
        "BackupAndRestore": [lambda: fit(dataset, keras.callbacks.BackupAndRestore(folder))],
    }
    for words, calls in uses.items():
        for call in calls:
            with pytest.raises(NotImplementedError, match=f"(?s){words}.* unsupported when elastic"):
                call()
    if compat.traces_static_batches(model):
        with strategy.scope():
            branching = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2), CentersIfStatic()])
            branching.compile("sgd", "mse")
        with pytest.raises(ValueError, match=r"computes something else if `x.shape\[0\]` is None"):
            branching.fit(dataset.rebatch(3), verbose=0, shuffle=False)
    updates = [int(model.optimizer.iterations.numpy())]
    # Only the leader evaluates and predicts here, which must not wait for the other worker.
    inner = []

    def look(epoch, logs):
        if strategy.is_leader:
            inner.append(
                (model.evaluate(dataset, verbose=0), model.predict(x, verbose=0), model.test_on_batch(x, x))
            )

    fit(dataset, keras.callbacks.LambdaCallback(on_epoch_end=look))
    for loss, predictions, batch_loss in inner:
        np.testing.assert_allclose(predictions, model(x), rtol=1e-6)
        np.testing.assert_allclose(model.predict_on_batch(x), predictions, rtol=1e-6)
        np.testing.assert_allclose([loss, batch_loss], np.mean((predictions - x) ** 2), rtol=1e-5)
    return [*updates, int(model.optimizer.iterations.numpy())], len(inner)


def test_unsupported_uses_fail_before_any_step_and_leave_the_job_usable(tmp_path):
    with WorkerPool() as pool:
        assert pool.run(unsupported, timeout_seconds=180, folder=str(tmp_path)) == [([0, 2], 1), ([0, 2], 0)]


def sharding_of_files(folder, elastic):
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(
        elastic=tfdist_ext.Elastic(**elastic) if elastic else None
    )
    dataset = tf.data.TextLineDataset([f"{folder}/a", f"{folder}/b"]).batch(2)
    return strategy.experimental_distribute_dataset(dataset).sharding.policy


def test_restart_mode_does_not_shard_by_file(tmp_path, worker_pool):
    for name in "ab":
        (tmp_path / name).write_text("1\n2\n")
    elastic = {"min_workers": 1, "restart": True}
    assert worker_pool.run(sharding_of_files, folder=str(tmp_path), elastic=elastic) == ["DATA"] * 2


def test_a_feature_that_cannot_regroup_selects_restart_mode_with_a_warning(monkeypatch):
    logged = []
    monkeypatch.setattr(logging, "log", lambda level, text, *values: logged.append((level, text % values)))
    elastic = tfdist_ext.Elastic(min_workers=2)
    assert setup.options_to_regroup(elastic, 3, {"`shard_optimizer`": True}) is None
    ((level, text),) = logged
    assert level == logging.WARNING and text.startswith(
        "Elastic mode: restart, because of `shard_optimizer`."
    )
    assert setup.options_to_regroup(elastic, 3, {"`shard_optimizer`": False}).max_workers == 3


def test_the_launcher_supplies_the_limits_that_the_script_omits(monkeypatch):
    monkeypatch.setenv("TFDIST_EXT_ELASTIC", "2:3")
    assert setup.options_to_regroup(None, 5, {}) == tfdist_ext.Elastic(min_workers=2, max_workers=3)
    given = tfdist_ext.Elastic(min_workers=1, max_workers=4)
    assert setup.options_to_regroup(given, 5, {}) == given
    assert setup.options_to_regroup(given, 1, {}) is None


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"min_workers": 0}, "`min_workers` must be an integer of at least 1"),
        ({"min_workers": 3, "max_workers": 2}, "`max_workers` must be an integer of at least 3"),
        ({"min_workers": 1, "timeout_seconds": float("inf")}, "`timeout_seconds` must be a finite number"),
        ({"min_workers": 1, "evict": True}, "`evict` must be"),
        ({"min_workers": 4}, "the cluster has 3 workers"),
        ({"min_workers": 1, "max_workers": 2, "restart": True}, "require workers that regroup"),
    ],
)
def test_invalid_options(arguments, words):
    with pytest.raises(ValueError, match=words):
        setup.options_to_regroup(tfdist_ext.Elastic(**arguments), 3, {})


def test_a_single_process_is_its_own_leader():
    assert tfdist_ext.strategy_from_environment(elastic=tfdist_ext.Elastic(min_workers=2)).is_leader
    assert tfdist_ext.MultiWorkerMirroredStrategy(elastic=tfdist_ext.Elastic(min_workers=2)).is_leader
