"""A custom step on text equals one device through a crash, a tenfold cluster and a second phase."""

import contextlib

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.multi_worker.agreement import logged
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = [pytest.mark.processes, pytest.mark.full]
BATCH_SIZE, WIDTH = 64, 8


class Contrastive(keras.Model):
    """Mixes embeddings, contrasts them with a queue, and applies the gradients of every second step."""

    def __init__(self):
        super().__init__()
        self.encoder = keras.Sequential(
            [
                keras.Input((None,), dtype="int64"),
                keras.layers.Embedding(50, WIDTH),
                keras.layers.GlobalAveragePooling1D(),  # The padding counts, so it must be that of one device.
            ]
        )
        self.head = keras.Sequential([keras.Input((WIDTH,)), keras.layers.Dense(WIDTH, "tanh")])
        self.queue = self.add_weight((100, WIDTH), "zeros", trainable=False)
        self.count = self.add_weight((), "zeros", trainable=False)
        self.seeds = keras.random.SeedGenerator(1)
        self.built = True

    def train_step(self, ids):
        weight = keras.random.beta((), 2.0, 2.0, dtype="float64", seed=self.seeds)
        order = keras.random.shuffle(tf.range(tf.shape(ids)[0]), seed=self.seeds)
        with tf.GradientTape() as tape:
            keys = self.encoder(ids)
            queries = self.head(weight * keys + (1 - weight) * tf.gather(keys, order))
            scores = 20 * queries @ tf.transpose(tf.concat([keys, self.queue], 0))
            loss = tf.reduce_mean(tf.reduce_logsumexp(scores, 1) - tf.linalg.diag_part(scores))
        gradients = list(map(tf.convert_to_tensor, tape.gradient(loss, self.trainable_variables)))
        self.queue.assign(tf.concat([keys, self.queue], 0)[:100])
        self.count.assign_add(1)

        def update():
            self.optimizer.apply(gradients, self.trainable_variables)

        tf.cond(self.count % 2 == 0, update, lambda: None)
        return {"loss": loss}


def sentences():
    random = np.random.default_rng(0)
    lines = [
        " ".join(map(str, random.integers(99, size=n))) for n in random.integers(1, 30, 5 * BATCH_SIZE + 7)
    ]
    dataset = tf.data.Dataset.from_tensor_slices(lines).shuffle(len(lines), seed=2)
    return dataset.map(lambda line: tf.strings.to_hash_bucket_fast(tf.strings.split(line), 50)).padded_batch(
        BATCH_SIZE
    )


class CrashError(Exception):
    pass


class Steps:
    """Counts the steps of this process. Attributes of a class are not saved."""

    num_run = 0


def train(folder, is_distributed=True, crashes=False):
    keras.backend.clear_session()
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    keras.utils.set_random_seed(3)
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if is_distributed else tf.distribute.get_strategy()

    def compile_with(optimizer):
        model.compile(optimizer)
        optimizer.build(model.trainable_variables)

    def count(batch, logs):
        Steps.num_run += 1
        if crashes and Steps.num_run == 10:
            raise CrashError

    with strategy.scope():
        model, Steps.num_run = Contrastive(), 0
        compile_with(keras.optimizers.Adam(0.01))
    state = TrainingState(model, sentences())
    callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=count)]
    manager = TrainingCheckpointManager(state, folder, save=EverySteps(3))
    with logged() as messages, contextlib.suppress(CrashError):
        model.fit(
            state.dataset,
            epochs=3,
            verbose=0,
            shuffle=False,
            callbacks=[*callbacks, manager.keras_callback()],
        )
        with strategy.scope():
            model.encoder.trainable = False
            compile_with(keras.optimizers.SGD(0.1))
        model.fit(sentences(), verbose=0, shuffle=False)
    manager.wait()
    slow = [text for text in messages if "not data-parallel" in text or "preprocesses all" in text]
    return {"weights": model.get_weights(), "num_steps": Steps.num_run, "slow": slow}


def test_a_job_equals_one_device_over_its_lifetime(worker_pool, tmp_path):
    def run(name, **options):
        return worker_pool.run(train, fresh=True, timeout_seconds=600, folder=str(tmp_path / name), **options)

    (expected,) = run("one device", num_workers=1, is_distributed=False)
    assert not any(result["slow"] for result in run("job", crashes=True))
    for result in run("job", num_workers=4, devices=5):
        assert 9 <= result["num_steps"] < expected["num_steps"] == 18
        assert not result["slow"]
        for found, wanted in zip(result["weights"], expected["weights"], strict=True):
            np.testing.assert_allclose(found, wanted, rtol=0, atol=1e-9)
