"""Models that equal one device only with `match_single_device=True`."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers
from keras.layers import BatchNormalization

import tfdist_ext
from tests.synchronous.mirrored import oracle


def data():
    """Returns batches of 7, 7 and 1 padded sequences."""
    random = np.random.default_rng(0)
    x = random.normal(size=(15, 3, 2))
    x[::3, 1:] = 0
    return oracle.batched((x, random.normal(size=(15, 1))), 7)


def train(strategy, name):
    return oracle.train(strategy, MODELS[name], data(), 1, evaluates=name == "always training")


def around(*hidden, kind=keras.Sequential, optimizer="sgd", loss="mse", masks=False, **options):
    first = [keras.Input((3, 2)), *[layers.Masking()] * masks, layers.Dense(4, "tanh")]
    model = kind([*first, *hidden, layers.Dense(2, "tanh"), layers.GlobalAveragePooling1D(), layers.Dense(1)])
    model.compile(optimizer, loss, **options)
    return model


class Calling(keras.Layer):
    def __init__(self, function, inner=None):
        super().__init__()
        self.function, self.inner = function, inner or BatchNormalization()

    def build(self, shape):
        self.inner.build(shape)

    def compute_output_shape(self, shape):
        return shape

    def call(self, x):
        return self.function(lambda x: self.inner(x, training=True), x)


class Subclass(BatchNormalization):
    def call(self, inputs, training=None):
        return 2 * super().call(inputs, training=training)


class Cell(Calling):
    state_size = 4

    def call(self, x, states):
        y = self.inner(x + states[0], training=True)
        return y, [y]


class Penalized(keras.Sequential):
    def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
        with tf.GradientTape() as tape:
            tape.watch(x)
            scores = self(x, training=True) ** 2
        return tf.reduce_mean((y - y_pred) ** 2) + tf.reduce_mean((tape.gradient(scores, x) - 1) ** 2)


class TwoUpdates(keras.Sequential):
    def train_step(self, data):
        for reduce in (tf.reduce_sum, tf.reduce_mean):
            with tf.GradientTape() as tape:
                both = self(tf.concat([data[0], data[0] ** 2], 0), training=True)
                loss = reduce((both - tf.concat([data[1], -data[1]], 0)) ** 2)
            self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {"loss": loss}


@tfdist_ext.batch.reduction("mean")
class Declared(keras.Sequential):
    pass


class Mixing(keras.Sequential):
    def train_step(self, data):
        return super().train_step(tuple(0.7 * part + 0.3 * part[::-1] for part in data))


def _on_gathered(normalize, x):
    return x + tf.reduce_max(normalize(tfdist_ext.batch.gather(x)), 0)


def _looking_up(ids_of, optimizer="adagrad", **options):
    table = Calling(lambda look_up, x: x + look_up(ids_of(x)), layers.Embedding(3, 4))
    return around(table, optimizer=optimizer, **options)


def _signs(x):
    return tf.cast(x[..., 0] > 0, tf.int32)


def _nested():
    return Calling(lambda f, x: tf.function(f)(x))


ON_WHOLE_BATCH = {
    "remat": lambda: around(Calling(lambda f, x: keras.remat(f)(x))),
    "branch": lambda: around(Calling(lambda f, x: tf.cond(tf.size(x[0]) > 0, lambda: f(x), lambda: x))),
    "nested function": lambda: around(_nested()),
    "nested function, declared": lambda: around(BatchNormalization(), _nested(), kind=Declared),
    "recurrent cell": lambda: around(layers.RNN(Cell(None), return_sequences=True)),
}
MODELS = {
    "plain": lambda: around(BatchNormalization()),
    "mask": lambda: around(BatchNormalization(), BatchNormalization(axis=1), masks=True),
    "axis": lambda: around(BatchNormalization(axis=-2, center=False, scale=False)),
    "frozen": lambda: around(BatchNormalization(trainable=False)),
    "renorm": lambda: around(BatchNormalization(renorm=True)),
    "summed loss": lambda: around(BatchNormalization(), loss=keras.losses.MeanSquaredError("sum")),
    "subclass": lambda: around(Subclass()),
    "always training": lambda: around(Calling(lambda f, x: f(tf.tanh(f(x))))),
    "time distributed": lambda: around(layers.TimeDistributed(BatchNormalization())),
    "eager": lambda: around(BatchNormalization(), run_eagerly=True),
    "compiled": lambda: around(BatchNormalization(), jit_compile=True, steps_per_execution=2),
    "gradient penalty": lambda: around(BatchNormalization(), kind=Penalized),
    "gradient penalty, synchronized": lambda: around(BatchNormalization(synchronized=True), kind=Penalized),
    "gradient penalty, mask": lambda: around(BatchNormalization(), kind=Penalized, masks=True),
    "gradient penalty, eager": lambda: around(BatchNormalization(), kind=Penalized, run_eagerly=True),
    "two updates": lambda: around(BatchNormalization(), kind=TwoUpdates),
    "declared": lambda: around(BatchNormalization(), kind=Declared),
    "mixup": lambda: around(BatchNormalization(), kind=Mixing),
    "gathered": lambda: around(Calling(_on_gathered)),
    "repeated IDs": lambda: _looking_up(_signs),
    "repeated IDs with SGD": lambda: _looking_up(_signs, "sgd"),
    "positions": lambda: _looking_up(lambda x: tf.range(tf.shape(x)[1]) // 2),
    "declared positions": lambda: _looking_up(lambda x: tf.range(tf.shape(x)[1]) // 2, kind=Declared),
    **ON_WHOLE_BATCH,
}
