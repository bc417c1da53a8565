"""A process that restores only to evaluate or export."""

import json
import signal

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.ci
JOBS = {"chief": ["127.0.0.1:1"], "worker": ["127.0.0.1:2"], "ps": ["127.0.0.1:3"]}


def network(width=1, num_layers=1):
    table = tfdist_ext.layers.ShardedEmbedding(4, width, num_shards=2)
    return keras.Sequential(
        [keras.Input((), dtype="int32"), table, *(keras.layers.Dense(1) for _ in range(num_layers))]
    )


def dataset():
    return tf.data.Dataset.from_tensors((tf.range(4), tf.ones((4, 1))))


def become_evaluator(monkeypatch, jobs=JOBS):
    monkeypatch.setenv("TF_CONFIG", json.dumps({"cluster": jobs, "task": {"type": "evaluator", "index": 0}}))
    return tfdist_ext.ParameterServerStrategy()


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder, model = tmp_path_factory.mktemp("trained"), network()
    model.compile("adam", "mse", metrics=["mae"])
    checkpoints = TrainingCheckpointManager(TrainingState(model, dataset()), folder)
    model.fit(checkpoints.state.dataset, verbose=0, callbacks=[checkpoints.keras_callback()])
    return folder, model


@pytest.mark.ci_cases("None-metrics1")
@pytest.mark.parametrize(("optimizer", "metrics"), [("adam", ["mae"]), (None, ["auc"])])
def test_an_evaluator_gets_the_loss_of_the_trained_model(trained, monkeypatch, optimizer, metrics):
    folder, original = trained
    with become_evaluator(monkeypatch).scope():
        model = network()
        model.compile(optimizer, "mse", metrics=metrics)
    checkpoints = TrainingCheckpointManager(TrainingState(model), folder)
    for _ in range(2):  # Before and after the metrics are built.
        assert checkpoints.restore_or_initialize().step == 1
        assert model.evaluate(dataset(), verbose=0)[0] == original.evaluate(dataset(), verbose=0)[0]


def test_an_uncompiled_model_gets_the_weights(trained):
    model = network()
    TrainingCheckpointManager(TrainingState(model), trained[0]).restore_or_initialize()
    np.testing.assert_equal(model.get_weights(), trained[1].get_weights())


@pytest.mark.parametrize("change", [{"width": 2}, {"num_layers": 0}, {"num_layers": 2}])
def test_other_weights_are_an_error_that_names_the_evaluator(trained, monkeypatch, change):
    become_evaluator(monkeypatch)
    with pytest.raises(tfdist_ext.CheckpointMismatchError, match="^evaluator:0"):
        TrainingCheckpointManager(TrainingState(network(**change)), trained[0]).restore_or_initialize()


@pytest.mark.parametrize(("jobs", "size"), [(JOBS, 1), ({"evaluator": ["127.0.0.1:4"]}, 0)])
def test_the_strategy_describes_the_cluster(monkeypatch, jobs, size):
    strategy = become_evaluator(monkeypatch, jobs)
    assert (strategy.num_workers, strategy.num_ps, strategy.cluster_resolver.task_type) == (
        size,
        size,
        "evaluator",
    )
    assert str(strategy.placement)
    with pytest.raises(RuntimeError, match="on the chief only"):
        tfdist_ext.ClusterCoordinator(strategy)


def test_sigterm_is_deferred_only_once_training_begins(tmp_path):
    before = signal.getsignal(signal.SIGTERM)
    checkpoints = TrainingCheckpointManager(TrainingState(network(), dataset()), tmp_path)
    checkpoints.restore_or_initialize()
    assert signal.getsignal(signal.SIGTERM) == before
    iter(checkpoints.state.dataset)
    assert signal.getsignal(signal.SIGTERM) != before
    checkpoints.wait()
    assert signal.getsignal(signal.SIGTERM) == before
