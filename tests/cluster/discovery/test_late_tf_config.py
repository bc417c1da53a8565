"""A TF_CONFIG that is set after the strategy was created is an error."""

import keras
import numpy as np
import pytest

import tfdist_ext
from tfdist_ext import errors

pytestmark = pytest.mark.quick
ONE_TASK = '{"cluster": {"worker": ["127.0.0.1:1"]}, "task": {"type": "worker", "index": 0}}'
TF_CONFIG = '{"cluster": {"worker": ["127.0.0.1:1", "127.0.0.1:2"]}, "task": {"type": "worker", "index": 0}}'


@pytest.fixture(autouse=True)
def no_tf_config(monkeypatch):
    monkeypatch.delenv("TF_CONFIG", raising=False)


@pytest.mark.parametrize(
    "make", [tfdist_ext.MultiWorkerMirroredStrategy, tfdist_ext.strategy_from_environment]
)
@pytest.mark.parametrize("earlier", ["", ONE_TASK], ids=["unset", "one task"])
def test_a_strategy_that_missed_tf_config_does_not_train(monkeypatch, make, earlier):
    if earlier:
        monkeypatch.setenv("TF_CONFIG", earlier)
    strategy = make()
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    strategy.run(lambda: 1.0)
    monkeypatch.setenv("TF_CONFIG", TF_CONFIG)
    with pytest.raises(
        errors.ClusterSpecError, match=f"set after this {type(strategy).__name__} was created"
    ):
        model.fit(np.ones([4, 1]), np.ones([4, 1]), batch_size=2, verbose=0)
    assert int(model.optimizer.iterations) == 0
    monkeypatch.setenv("TF_CONFIG", ONE_TASK)
    strategy.run(lambda: 1.0)


def test_given_devices_or_a_given_cluster_ignore_tf_config(monkeypatch):
    alone = tfdist_ext.MultiWorkerMirroredStrategy(tfdist_ext.cluster.ClusterSpecification())
    mirrored = tfdist_ext.MirroredStrategy(["CPU:0"])
    monkeypatch.setenv("TF_CONFIG", TF_CONFIG)
    assert alone.run(lambda: 1.0) == mirrored.run(lambda: 1.0) == 1.0
