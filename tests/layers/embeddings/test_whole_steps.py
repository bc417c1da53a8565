"""A step that runs whole on a parameter server treats repeated IDs as one device does."""

import keras
import numpy as np
import pytest

from tests.layers.dynamic.programs import TwoUpdates
from tests.parameter_server.in_process import models
from tests.parameter_server.in_process.conftest import chief as chief
from tests.synchronous.mirrored import oracle
from tfdist_ext.layers import DynamicEmbedding, ShardedEmbedding

pytestmark = pytest.mark.usefixtures("float64")

OPTIMIZERS = {
    "adagrad": lambda: keras.optimizers.Adagrad(0.1),
    "adam": lambda: keras.optimizers.Adam(0.1, clipnorm=0.05),
}


class Tables(keras.Model):
    """Has one output for each table, so that their gradients are independent. Its step updates twice."""

    num_updates, train_step = 2, TwoUpdates.train_step

    def __init__(self):
        super().__init__()
        self.tables = [
            DynamicEmbedding(8, 1, num_shards=1, name="dynamic"),
            ShardedEmbedding(8, 1, num_shards=1, shard_over_workers=True, name="summed"),
            ShardedEmbedding(8, 1, num_shards=1, lazy=True, name="lazy"),
            keras.layers.Embedding(8, 1, name="plain"),
        ]

    def call(self, ids, training=None):
        return keras.ops.concatenate([table(ids[:, 0]) + table(ids[:, 1]) for table in self.tables], 1)


def train(cluster, optimizer, run_eagerly):
    keras.config.set_floatx("float64")
    random = np.random.default_rng(0)
    ids, labels = random.integers(4, size=(24, 2)), random.normal(size=(24, 4))
    with oracle.scope_of(models.strategy(cluster, "bounded 0") if cluster else None):
        keras.utils.set_random_seed(0)
        model = Tables()
        model(keras.Input((2,), dtype="int64"))
        model.compile(OPTIMIZERS[optimizer](), run_eagerly=run_eagerly)
    model.fit(oracle.batched((ids, labels), 8), shuffle=False, verbose=0)
    return {table.name: table(np.arange(4)).numpy() for table in model.tables}


@pytest.mark.full
@pytest.mark.parametrize("run_eagerly", [False, True])
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_repeated_ids(chief, optimizer, run_eagerly):
    expected = train(None, optimizer, run_eagerly)
    actual = chief(train, optimizer=optimizer, run_eagerly=run_eagerly)
    # Only the order of sums differs in float64.
    assert [name for name in expected if np.abs(actual[name] - expected[name]).max() > 1e-12] == []
