"""Optimizers that Keras builds in the first step are resumed. The right values are those of plain Keras."""

import contextlib
import pathlib

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.long_jobs.scripts import strategy_for
from tests.support.tiers import short
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
X = np.random.default_rng(0).normal(size=(16, 4)).astype("float32")
HOLDERS = ["attributes", "loss scale", "list", "compiled and attribute", "earlier release"]


class Pair(keras.Model):
    """A GAN with an optimizer for each network."""

    def __init__(self, holder):
        super().__init__()
        self.generator = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])
        self.critic = keras.Sequential(
            [keras.Input((2,)), keras.layers.Dense(2, "tanh"), keras.layers.Dense(1)]
        )
        self.holder, self.built = holder, True
        pair = [keras.optimizers.Adam(0.05), keras.optimizers.SGD(0.05, momentum=0.5)]
        if holder == "loss scale":
            pair = [keras.optimizers.LossScaleOptimizer(one, 4.0, dynamic_growth_steps=2) for one in pair]
        self.compile(pair[0] if holder == "compiled and attribute" else "sgd")
        if holder == "list":
            self.pair = pair
        else:
            self.first, self.second = pair

    def train_step(self, batch):
        first, second = self.pair if self.holder == "list" else (self.first, self.second)
        for optimizer, network, sign in ((first, self.critic, 1), (second, self.generator, -1)):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.nn.softplus(sign * self.critic(self.generator(batch[:, 2:]))))
                scaled = optimizer.scale_loss(loss)
            optimizer.apply(tape.gradient(scaled, network.trainable_weights), network.trainable_weights)
        return {"loss": loss}


def train(holder, where, directory=None, crashes=False):
    keras.utils.set_random_seed(1)
    with strategy_for(where).scope():
        model = Pair(holder)
    dataset, callbacks = tf.data.Dataset.from_tensor_slices(X).batch(8), []
    if directory is not None:
        state = TrainingState(model, dataset)
        manager = TrainingCheckpointManager(state, directory, save=EverySteps(1), asynchronous=False)
        dataset, callbacks = state.dataset, [manager.keras_callback()]

    def crash(batch, logs):
        if crashes and state.step == 3:
            raise InterruptedError

    with contextlib.suppress(InterruptedError):
        callbacks.append(keras.callbacks.LambdaCallback(on_train_batch_begin=crash))
        model.fit(dataset, epochs=3, shuffle=False, verbose=0, callbacks=callbacks)
    if directory is not None:
        manager.wait()
        assert state.step == (3 if crashes else 6)
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


def check(holder, where, directory):
    train(holder, where, directory, crashes=True)
    # Strategies sum in another order: 6 float32 steps of about 1e-7 each.
    np.testing.assert_allclose(
        train(holder, where, directory), train(holder, "one device"), rtol=0, atol=2e-6
    )


@pytest.mark.parametrize("holder", short(["list"], HOLDERS))
def test_a_gan_resumes(holder, tmp_path, monkeypatch):
    if holder == "earlier release":
        monkeypatch.setattr(TrainingState, "_keys_of_optimizers", lambda state: {})
    check(holder, "one device", pathlib.Path(tmp_path))


@pytest.mark.full
@pytest.mark.parametrize("holder", HOLDERS[:4])
@pytest.mark.parametrize("where", ["workers", "parameter servers"])
def test_strategies(where, holder, chiefs, worker_pool, tmp_path):
    pool, num_workers = (worker_pool, 2) if where == "workers" else (chiefs, 1)
    pool.run(
        check,
        num_workers=num_workers,
        timeout_seconds=300,
        holder=holder,
        where=where,
        directory=str(tmp_path),
    )


@pytest.mark.full
def test_a_custom_loop_with_an_optimizer_for_each_network_resumes(tmp_path):
    def loop(directory, last_step):
        keras.utils.set_random_seed(1)
        model = Pair("attributes")
        parts = {
            "generator": model.generator,
            "critic": model.critic,
            "first": model.first,
            "second": model.second,
        }
        state = TrainingState(dataset=tf.data.Dataset.from_tensor_slices(X).batch(4), **parts)
        manager = TrainingCheckpointManager(state, directory, save=EverySteps(1), asynchronous=False)
        manager.restore_or_initialize()
        for batch in state.dataset:
            model.train_step(batch)
            manager.save_if_due(state.step + 1)
            if state.step == last_step:
                break
        manager.wait()
        return model.get_weights()

    loop(tmp_path / "cut", 2)
    np.testing.assert_equal(loop(tmp_path / "cut", 4), loop(tmp_path / "whole", 4))
