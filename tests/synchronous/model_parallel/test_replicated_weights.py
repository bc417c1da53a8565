"""Weights that tensor parallelism does not split stay identical, even if workers round gradients differently."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import programs
from tfdist_ext import PipelineModel, layers

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64")]

TENSORFLOW, ZERO = {"all_reduce": "tensorflow", "fresh": True}, {"shard_optimizer": True}
CASES = {
    "tensor": {},
    "tensor tensorflow": TENSORFLOW,
    "data x tensor": {"num_workers": 4},
    "data x tensor x zero": {"num_workers": 4, **ZERO},
    "data x tensor x zero tensorflow": {"num_workers": 4, **ZERO, **TENSORFLOW},
    "tensor x pipeline": {"num_workers": 4, "pipeline": 2},
}


class Gain(keras.layers.Layer):
    def build(self, shape):
        self.gain = self.add_weight((), "ones")

    def call(self, x):
        return x * self.gain


def compiled(strategy):
    """Returns a model with sparse, dense and scalar gradients that are off by a few rounding errors per rank."""
    factor = 1 + 2.0**-50 * (strategy.process_group.rank if strategy else 0)
    rounding = tf.custom_gradient(lambda x: (tf.identity(x), lambda gradient: gradient * factor))
    keras.utils.set_random_seed(1)
    with oracle.scope_of(strategy):
        tokens = keras.Input((programs.LENGTH,), dtype="int64")
        x = keras.layers.Embedding(programs.VOCABULARY, programs.WIDTH)(tokens)
        x = Gain()(keras.layers.LayerNormalization()(x))
        x = keras.layers.Lambda(lambda x: rounding(x), output_shape=x.shape[1:])(x)
        x = layers.RowParallelDense(programs.VOCABULARY)(layers.ColumnParallelDense(8, "tanh")(x))
        model = keras.Model(tokens, x)
        if strategy and strategy.extended.groups.stages:
            model = PipelineModel([tokens, *model.layers[1:]], stages=[4, 2])
        optimizer = keras.optimizers.SGD(0.5)
        model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model


def train(**arguments):
    """Returns this worker's replicated weights, read before an epoch's consistency check could repair them."""
    model = compiled(programs.strategy_of(**arguments) if arguments else None)
    replicated, values = [*model.weights[:4], model.layers[-1].bias], []
    record = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: values.extend(w.numpy() for w in replicated)
    )
    model.fit(programs.dataset(), verbose=0, shuffle=False, callbacks=[record])
    return values


@pytest.mark.parametrize("name", short(["tensor"], CASES))
def test_replicated_weights_stay_identical(name, worker_pool):
    first, *others = worker_pool.run(train, timeout_seconds=240, tensor=2, **CASES[name])
    for values, alone in zip(zip(first, *others, strict=True), train(), strict=True):
        assert len({value.tobytes() for value in values}) == 1
        np.testing.assert_allclose(values[0], alone, rtol=0, atol=1e-12)


def apply_to_replicated_weights_only():
    strategy = programs.strategy_of(tensor=2)
    with strategy.scope():
        weight, optimizer = keras.Variable(np.zeros(2)), keras.optimizers.SGD(1.0)
    gradient = tf.constant([1.0, 2.0], tf.float64) + strategy.process_group.rank
    step = lambda: optimizer.apply([gradient], [weight])  # noqa: E731
    strategy.run(step)
    tf.function(lambda: strategy.run(step))()
    with strategy.scope():
        step()
    return weight.numpy().tolist()


@pytest.mark.full
def test_an_optimizer_without_split_weights_applies_the_first_workers_gradients(worker_pool):
    assert worker_pool.run(apply_to_replicated_weights_only) == [[-3, -6]] * 2
