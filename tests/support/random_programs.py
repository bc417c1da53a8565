"""Models with random draws in many layouts. Each takes sequences of shape (3, 5), and has several as branches."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops, random

from tests.synchronous.mirrored import oracle


class Noisy(layers.Layer):
    """Applies `function(x, layer)`."""

    def __init__(self, function):
        super().__init__()
        self.function, self.seeds, self.dropout = function, random.SeedGenerator(), layers.Dropout(0.4)

    def build(self, shape):
        self.dropout.build(shape)

    def call(self, x):
        return self.function(x, self)

    def compute_output_shape(self, shape):
        return shape

    def normal(self, *shape):
        return random.normal(shape, seed=self.seeds)

    def drop(self, x):
        return self.dropout(x, training=True)


def size(x):
    return ops.shape(x)[0]


def as_float(x):
    return ops.cast(x, keras.config.floatx())


def two_views(x, noisy):
    first, second = tf.split(noisy(tf.concat([x, x * x], 0)), 2)
    return first + 2 * second


def selected(x, layer):
    chosen = tf.boolean_mask(x, x[:, 0, 0] > 0)
    layer.add_loss(0.01 * tf.reduce_sum(layer.drop(chosen) ** 2))
    return x


def in_a_loop(x, layer):
    return tf.while_loop(
        lambda i, _: i < 2, lambda i, y: (i + 1, layer.drop(y)), (0, x), maximum_iterations=2
    )[1]


def seeds_per_example(x, layer):
    seeds = random.randint((size(x), 2), 0, 1000, seed=layer.seeds)
    return x + tf.map_fn(
        lambda seed: tf.random.stateless_normal((3, 5), seed, dtype=x.dtype),
        seeds,
        fn_output_signature=x.dtype,
    )


SAMPLERS = {
    "normal": lambda x, n: x + n.normal(*ops.shape(x)),
    "truncated normal": lambda x, n: x + random.truncated_normal(ops.shape(x), seed=n.seeds),
    "float32": lambda x, n: x + as_float(random.uniform(ops.shape(x), dtype="float32", seed=n.seeds)),
    "float16": lambda x, n: x + as_float(random.uniform(ops.shape(x), dtype="float16", seed=n.seeds) > 0.5),
    "int32": lambda x, n: x * as_float(random.randint(ops.shape(x), 0, 3, seed=n.seeds)),
    "int64": lambda x, n: x * as_float(random.randint(ops.shape(x), 0, 3, "int64", n.seeds)),
    "categorical": lambda x, n: x * as_float(random.categorical(x[:, 0], 5, seed=n.seeds))[:, None] / 4,
    "integer seed": lambda x, n: random.dropout(x, 0.3, seed=4),
    "no seed": lambda x, n: x + random.normal(ops.shape(x)),
}
REJECTION_SAMPLERS = {
    "gamma": lambda x, n: x * random.gamma(ops.shape(x), 1 + ops.sigmoid(x), seed=n.seeds),
    "beta": lambda x, n: x * random.beta((size(x), 1, 1), 2.0, 3.0, seed=n.seeds),
    "binomial": lambda x, n: (
        x * random.binomial(ops.shape(x), 2.0, ops.stop_gradient(ops.sigmoid(x)), seed=n.seeds)
    ),
}
LAYOUTS = {
    "time major": lambda x, n: tf.transpose(n.drop(tf.transpose(x, [1, 0, 2])), [1, 0, 2]),
    "samples first": lambda x, n: ops.mean(ops.tanh(x + n.normal(4, size(x), 3, 5)), 0),
    "flat tokens": lambda x, n: tf.reshape(n.drop(tf.reshape(x, [-1, 5])), [-1, 3, 5]),
    "flat noise": lambda x, n: x + tf.reshape(n.normal(size(x) * 15), [-1, 3, 5]),
    "two views": lambda x, n: two_views(x, n.drop),
    "twice the size": lambda x, n: two_views(x, lambda both: both * n.normal(2 * size(x), 1, 1)),
    "one layer, two layouts": lambda x, n: two_views(n.drop(x), n.drop),
    "noisy weights": lambda x, n: n.drop(x) @ n.drop(ops.ones((5, 5)) / 5) + n.normal(),
    "fixed projection": lambda x, n: x @ random.normal((5, 5), stddev=0.3, seed=2),
    "shuffled features": lambda x, n: x * random.shuffle(as_float(ops.arange(5)) / 4, seed=n.seeds),
}
CONTROL_FLOW = {
    "loop": in_a_loop,
    "branch": lambda x, n: tf.cond(n.normal() > 0, lambda: n.drop(x), lambda: x),
    "function": lambda x, n: tf.function(n.drop, autograph=False)(x),
    "seeds per example": seeds_per_example,
    "selected examples": selected,
}
CUSTOM = SAMPLERS | REJECTION_SAMPLERS | LAYOUTS | CONTROL_FLOW

STOCK = {
    "dropout": lambda x: layers.Dropout(0.3)(x),
    "noise": lambda x: layers.GaussianNoise(0.3)(layers.Dense(4)(x)),
    "attention": lambda x: layers.MultiHeadAttention(2, 2, dropout=0.3)(x, x),
    "lstm": lambda x: layers.LSTM(3, dropout=0.3, recurrent_dropout=0.3)(x),
    "time distributed": lambda x: layers.TimeDistributed(layers.AlphaDropout(0.3))(x),
}
STOCK_WITH_SHARED_DRAWS = {
    "shared mask": lambda x: layers.Dropout(0.3, noise_shape=(1, 3, 5))(x),
    "augmentation": lambda x: layers.RandomCrop(2, 3)(layers.RandomFlip()(layers.Reshape((3, 5, 1))(x))),
}
GROUPS = {
    "stock": STOCK,
    "stock with shared draws": STOCK_WITH_SHARED_DRAWS,
    "samplers": SAMPLERS,
    "rejection samplers": REJECTION_SAMPLERS,
    "layouts": LAYOUTS,
    "control flow": CONTROL_FLOW,
}


def model_of(branches, loss="mse", kind=keras.Model, **options):
    """Returns a compiled model with branches that are given by name or as functions of `Noisy`."""
    inputs = keras.Input((3, 5))
    hidden, stock = layers.Dense(5, "tanh")(inputs), STOCK | STOCK_WITH_SHARED_DRAWS
    stock["batch normalization"] = lambda x: layers.BatchNormalization()(x)
    results = [(stock.get(one) or Noisy(CUSTOM.get(one, one)))(hidden) for one in branches]
    joined = layers.Concatenate()([layers.Flatten()(result) for result in results])
    model = kind(inputs, layers.Dense(1, "sigmoid")(joined))
    model.compile(keras.optimizers.SGD(0.05), loss, **options)
    return model


def examples(count):
    x, y = oracle.regression_data(count, 15)
    return x.reshape(-1, 3, 5).astype(keras.config.floatx()), np.abs(y).astype(keras.config.floatx())
