"""Custom steps whose parts do not simply add up over replicas."""

import keras
import numpy as np
import tensorflow as tf

from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored import programs_of_a_kind as custom
from tfdist_ext import batch

MSE = keras.losses.MeanSquaredError


def errors(model, x, y):
    return tf.square(y - model(x))


def tokens(x):
    """One to four tokens per example."""
    return 1 + tf.reduce_sum(tf.cast(x > 0, x.dtype), axis=1, keepdims=True)


def in_batch(queries, keys, offset=0):
    labels = tf.range(tf.shape(queries)[0]) + offset
    return tf.nn.sparse_softmax_cross_entropy_with_logits(labels, tf.matmul(queries, keys, transpose_b=True))


def with_offsets(model, x, y):
    context = tf.distribute.get_replica_context()
    sizes = context.all_gather(tf.shape(x)[:1], axis=0)
    offset = tf.reduce_sum(sizes[: context.replica_id_in_sync_group])
    return tf.reduce_mean(in_batch(model.net(x), context.all_gather(model.keys(x), axis=0), offset))


def gradient_penalty(model, x, y):
    with tf.GradientTape() as tape:
        tape.watch(x)
        scores = model(x)
    return tf.reduce_mean(scores * y) + tf.reduce_mean((tf.norm(tape.gradient(scores, x), axis=1) - 1) ** 2)


def with_backward(function, tensor):
    return tf.custom_gradient(lambda value: (tf.identity(value), function))(tensor)


def in_python(x):
    return tf.ensure_shape(tf.numpy_function(lambda a: a - a.mean(axis=0), [x], x.dtype), x.shape)


PARALLEL_LOSSES = {
    "per token": lambda m, x, y: tf.reduce_sum(errors(m, x, y) * tokens(x)) / tf.reduce_sum(tokens(x)),
    "masked mean": lambda m, x, y: tf.reduce_mean(
        tf.boolean_mask(errors(m, x, y) + x, x >= tf.minimum(x[:, :1], 0))
    ),
    "hardest example": lambda m, x, y: tf.reduce_max(errors(m, x, y)),
    "root of a Keras loss": lambda m, x, y: tf.sqrt(MSE()(y, m(x))),
    "feature matching": lambda m, x, y: MSE()(tf.reduce_mean(y, 0), tf.reduce_mean(m(x), 0)),
    "sum and regularizer": lambda m, x, y: (
        0.1 * tf.reduce_sum(errors(m, x, y)) + tf.reduce_sum(m.keys.weights[0] ** 2)
    ),
    "gradient penalty": gradient_penalty,
    "gradient reversal": lambda m, x, y: MSE()(y, m.net(x) + with_backward(lambda g: -0.1 * g, m.keys(x))),
    "global_sum": lambda m, x, y: batch.global_sum(errors(m, x, y) * tokens(x)) / batch.global_sum(tokens(x)),
    "global_mean": lambda m, x, y: (
        batch.global_mean(errors(m, x, y)) * batch.global_mean(tf.reduce_mean(y * y))
    ),
    "gather": lambda m, x, y: tf.reduce_mean(in_batch(*batch.gather((m.net(x), m.keys(x))))),
    "gather and a Keras sum": lambda m, x, y: 0.1 * MSE(reduction="sum")(*batch.gather((y, m(x)))),
}
# These communicate in their backward pass, which the workers of a round cannot.
SEVERAL_EXCHANGES = {
    "centered outputs": lambda m, x, y: MSE()(y, m(x) - 0.5 * tf.reduce_mean(m(x), axis=0)),
    "vector plus a mean": lambda m, x, y: 0.1 * errors(m, x, y)[:, 0] * tf.sigmoid(tf.reduce_mean(m(x))),
    "root of sum over size": lambda m, x, y: tf.sqrt(
        tf.reduce_sum(errors(m, x, y)) / tf.cast(tf.shape(x)[0], x.dtype)
    ),
    "all_gather with offsets": with_offsets,
}
SERIAL_LOSSES = {"Python": lambda m, x, y: MSE()(y, m(in_python(x)))}
# Synchronous replicas run these on the global batch, and the networks on their own rows.
SPLIT_LOSSES = {
    "in-batch negatives": lambda m, x, y: tf.reduce_mean(in_batch(m.net(x), m.keys(x))),
    "clipped in the backward pass": lambda m, x, y: MSE()(
        y, with_backward(lambda g: tf.clip_by_norm(g, 0.1), m(x))
    ),
}
DECLARED = {
    "sum": ("sum", lambda m, x, y: 0.1 * MSE(reduction="sum")(y, m(x)) + 0.1 * tf.reduce_sum(m(x))),
    "mean": ("mean", PARALLEL_LOSSES["global_sum"]),
    "mean after gather": ("mean", PARALLEL_LOSSES["gather and a Keras sum"]),
}


class Step(custom.StepByHand):
    """Calls `update(model, gradients_of, x)`, which trains and returns additional logs."""

    def __init__(self, loss_of, update):
        super().__init__(loss_of)
        self.update = update
        self.state = self.add_weight(shape=(3,), initializer="ones", trainable=False)
        self.copy = keras.models.clone_model(self.keys)

    def train(self, gradients):
        self.optimizer.apply(gradients, self.trained)

    @property
    def trained(self):
        return self.net.trainable_variables + self.keys.trainable_variables

    def train_step(self, data):
        def gradients_of():
            with tf.GradientTape() as tape:
                loss = self.loss_of(self, *data)
            self.tracker.update_state(loss)
            return tape.gradient(loss, self.trained)

        logs = self.update(self, gradients_of, data[0]) or {}
        return {"loss": self.tracker.result(), **logs}


def step(loss_of=custom.STEP_LOSSES["mean"], update=lambda m, gradients_of, x: m.train(gradients_of())):
    model = Step(loss_of, update)
    model.build((None, 3))
    model.compile(keras.optimizers.SGD(0.1))
    return model


def declared(entry):
    return batch.reduction(entry[0])(step(entry[1]))


def clipped(model, gradients_of, x):
    gradients, norm = tf.clip_by_global_norm(gradients_of(), 0.3)
    model.train(gradients)
    return {"norm": norm}


def derived_logs(model, gradients_of, x):
    model.train(gradients_of())
    model.state.assign(0.9 * model.state + 0.1 * tf.reduce_sum(x, axis=0))
    return {"largest": tf.reduce_max(x), "tokens": tf.reduce_sum(tokens(x)), "width": tf.shape(x)[1]}


def perplexity(model, gradients_of, x):
    model.train(gradients_of())
    return {"perplexity": tf.exp(model.tracker.result())}


def sharpness_aware(model, gradients_of, x):
    gradients = gradients_of()
    steps = [0.05 * gradient / tf.linalg.global_norm(gradients) for gradient in gradients]
    for variable, change in zip(model.trained, steps, strict=True):
        variable.assign_add(change)
    gradients = gradients_of()
    for variable, change in zip(model.trained, steps, strict=True):
        variable.assign_sub(change)
    model.train(gradients)


def clipped_weights(model, gradients_of, x):
    for _ in range(2):
        model.train(gradients_of())
        for variable in model.trained:
            variable.assign(tf.clip_by_value(variable, -0.5, 0.5))


def averaged_copy(model, gradients_of, x):
    model.train(gradients_of())
    for slow, fast in zip(model.copy.weights, model.keys.weights, strict=True):
        slow.assign(slow + 0.1 * (fast - slow))


def scheduled_average(model, gradients_of, x):
    model.train(gradients_of())
    model.state.assign_add(tf.reduce_mean(x, axis=0))
    rate = 1 / (1 + tf.cast(model.optimizer.iterations, x.dtype))
    for slow, fast in zip(model.copy.weights, model.keys.weights, strict=True):
        slow.assign_sub(rate * (slow - fast))


def logged_average(model, gradients_of, x):
    averaged_copy(model, gradients_of, x)
    return {"norm": tf.norm(model.copy.weights[0])}


def logged_weights(model, gradients_of, x):
    averaged_copy(model, gradients_of, x)
    return {"norm": tf.norm(model.keys.weights[0])}


def assigns_value(model, gradients_of, x):
    model.state.value.assign_add(tf.reduce_sum(x, axis=0))
    model.train(gradients_of())


def unseeded_noise(model, gradients_of, x):
    """The first replica's stream is that of one device, and its value is the one that is kept."""
    model.train(gradients_of())
    return {"drawn": keras.random.randint((), 0, 1000)}


UPDATES = {
    "clipped gradients": clipped,
    "derived logs": derived_logs,
    "unseeded noise": unseeded_noise,
}
AVERAGES = {"trainable averaged copy": averaged_copy, "scheduled average": scheduled_average}
SERIAL_ON_SERVERS = {
    "sharpness-aware": sharpness_aware,
    "clipped weights": clipped_weights,
    "logged average": logged_average,
    "logged weights": logged_weights,
}


class Towers(keras.Model):
    """In-batch negatives in `compute_loss`, with a learned temperature, regularizers and a metric."""

    def __init__(self):
        super().__init__()
        self.queries = keras.layers.Dense(2, kernel_regularizer="l2", activity_regularizer="l1")
        self.keys = keras.layers.Dense(2)
        self.temperature = self.add_weight(shape=(), initializer="ones")
        self.negatives = keras.metrics.Mean(name="negatives")

    def call(self, x):
        return {"queries": self.queries(x)}

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        losses = in_batch(y_pred["queries"] / self.temperature, self.keys(y))
        self.negatives.update_state(losses)
        return tf.reduce_sum(losses) + sum(self.losses)


def towers():
    model = Towers()
    model.queries.build((None, 3))
    model.keys.build((None, 1))
    model.compile(keras.optimizers.SGD(0.05))
    return model


def variable_in_compiled_loss():
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
    model.compile("sgd", lambda y, p: in_batch(p * tf.exp(model.layers[0].bias), y))
    return model


def wide_outputs():
    def per_token(y, p):
        return tf.reduce_sum(tf.square(y - p) * tokens(y)) / tf.reduce_sum(5000 * tokens(y))

    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(5000)])
    model.compile(keras.optimizers.SGD(10.0), per_token, metrics=[per_token])
    return model


class GrowingVocabulary(keras.layers.Layer):
    def __init__(self):
        super().__init__()
        self.table = tf.lookup.experimental.MutableHashTable(tf.int64, tf.int64, 0)

    def call(self, keys, training=False):
        if training:
            new = tf.unique(keys[tf.reshape(self.table.lookup(keys), [-1]) == 0]).y
            self.table.insert(new, self.table.size() + 1 + tf.range(tf.size(new, tf.int64)))
        return tf.reshape(self.table.lookup(keys), [-1])


def growing_vocabulary():
    model = keras.Sequential(
        [keras.Input((), dtype="int64"), GrowingVocabulary(), keras.layers.Embedding(13, 1)]
    )
    model.compile(keras.optimizers.SGD(0.3), "mse")
    return model


def new_ids():
    return 1000 - 7 * np.arange(12), oracle.regression_data(12)[1]


class Bags(keras.Model):
    """Pools ragged or sparse features, and optionally mixes neighboring examples."""

    def __init__(self, mixes):
        super().__init__()
        self.mixes, self.table = mixes, self.add_weight(shape=(5, 1), initializer="glorot_uniform")

    def call(self, x):
        pooled = tf.reduce_mean(tf.gather(tf.convert_to_tensor(self.table), x["ragged"]), axis=1)
        pooled += tf.sparse.sparse_dense_matmul(x["sparse"], self.table[:3])
        return pooled * tf.roll(pooled, 1, axis=0) if self.mixes else pooled


def bags(mixes):
    model = Bags(mixes)
    model.compile(keras.optimizers.SGD(0.1), "mse")
    return model


def bags_data():
    x, y = oracle.regression_data(11)
    ragged = tf.ragged.constant([[(i + k) % 5 for k in range(1 + i % 3)] for i in range(11)])
    return {"ragged": ragged, "sparse": tf.sparse.from_dense(np.maximum(x, 0))}, y


class LooksUpAgain(keras.Sequential):
    def train_step(self, data):
        return {**super().train_step(data), "updated": tf.reduce_mean(self(data[0]))}


def large_table_after_apply():
    model = LooksUpAgain([keras.Input((), dtype="int64"), keras.layers.Embedding(40_000, 1)])
    model.compile(keras.optimizers.SGD(0.3), "mse")
    return model
