"""Steps that cannot be a push: beside one device, in double precision."""

import contextlib

import keras
import numpy as np
import tensorflow as tf

from tests.parameter_server.in_process import models

ROWS, WORDS = 23, 50


class SlowCopy(keras.Model):
    """Looks words up, and after each step moves a copy of its last layer a little towards it."""

    def __init__(self):
        super().__init__()
        self.table, self.normalization = keras.layers.Embedding(WORDS, 4), keras.layers.BatchNormalization()
        self.dropout = keras.layers.Dropout(0.5, seed=1)
        self.last, self.slow = keras.layers.Dense(1), keras.layers.Dense(1)
        for layer in (self.last, self.slow):
            layer.build((None, 4))

    def call(self, words, training=False):
        hidden = self.normalization(tf.reduce_mean(self.table(words), axis=1), training=training)
        return self.last(self.dropout(hidden, training=training))

    def train_step(self, data):
        logs = super().train_step(data)
        for slow, present in zip(self.slow.weights, self.last.weights, strict=True):
            slow.assign(0.9 * slow + 0.1 * present)
        return logs


class AppliesTwice(SlowCopy):
    """Takes two steps on each batch, the second from where the first has led."""

    def train_step(self, data):
        words, labels = data
        for _ in range(2):
            with tf.GradientTape() as tape:
                outputs = self(words, training=True)
                loss = self.compute_loss(words, labels, outputs)
            gradients = tape.gradient(loss, self.trainable_variables)
            self.optimizer.apply_gradients(zip(gradients, self.trainable_variables, strict=True))
        return self.compute_metrics(words, labels, outputs)


class HalvesItsBias(SlowCopy):
    """Assigns what is trained."""

    def train_step(self, data):
        self.last.bias.assign(self.last.bias / 2)
        return super().train_step(data)


class CopiesNowAndThen(SlowCopy):
    """Counts its steps in a variable that Keras does not know, and copies its last layer in every second one."""

    def __init__(self):
        super().__init__()
        self.counts = [tf.Variable(0, trainable=False)]

    def train_step(self, data):
        logs = keras.Model.train_step(self, data)
        self.counts[0].assign_add(1)

        def copy():
            for slow, present in zip(self.slow.weights, self.last.weights, strict=True):
                slow.assign(present)

        tf.cond(self.counts[0] % 2 == 0, copy, lambda: None)
        return logs | {"counts": self.counts[0]}


class CountsWords(SlowCopy):
    """Counts its words, row by row, in a variable that Keras does not know; its step is a function without a model."""

    def __init__(self):
        super().__init__()
        self.seen = tf.Variable(tf.zeros([WORDS]), trainable=False)
        self.train_step = lambda data: self.count(data[0]) | keras.Model.train_step(self, data)

    def count(self, words):
        found = tf.reshape(words, [-1])
        self.seen.scatter_add(tf.IndexedSlices(tf.ones(tf.shape(found)), found))
        return {"most": tf.reduce_max(self.seen)}


class AppliesInABranch(SlowCopy):
    """Takes a step only where the batch has words of both kinds."""

    def train_step(self, data):
        words, labels = data
        with tf.GradientTape() as tape:
            outputs = self(words, training=True)
            loss = self.compute_loss(words, labels, outputs)
        gradients = tape.gradient(loss, self.trainable_variables)
        variables = self.trainable_variables

        def apply():
            self.optimizer.apply_gradients(zip(gradients, variables, strict=True))

        tf.cond(tf.reduce_any(words > WORDS // 2), apply, lambda: None)
        return self.compute_metrics(words, labels, outputs)


def _words():
    generator = np.random.default_rng(0)
    return generator.integers(0, WORDS, (ROWS, 3)), generator.normal(size=(ROWS, 1))


def _dense():
    return tf.data.Dataset.from_tensor_slices(_words())


def _ragged():
    words = tf.ragged.constant([list(range(1 + row % 4)) for row in range(ROWS)])
    return tf.data.Dataset.from_tensor_slices((words, _words()[1]))


def _read_by_the_chief():
    def through_python(words, labels):
        return tf.ensure_shape(tf.numpy_function(lambda value: value, [words], tf.int64), [3]), labels

    return _dense().map(through_python)


# Model, rows, arguments of `compile`.
CASES = {
    "reads what it applied": (SlowCopy, _dense, {}),
    "eager": (SlowCopy, _dense, {"run_eagerly": True}),
    "applies twice": (AppliesTwice, _dense, {}),
    "assigns what is trained": (HalvesItsBias, _dense, {}),
    "counts in a tf.Variable, and copies in a branch": (CopiesNowAndThen, _dense, {}),
    "counts words in a tf.Variable": (CountsWords, _dense, {}),
    "applies in a branch": (AppliesInABranch, _dense, {}),
    "ragged": (SlowCopy, _ragged, {}),
    "ragged, eager": (SlowCopy, _ragged, {"run_eagerly": True}),
    "read by the chief": (SlowCopy, _read_by_the_chief, {}),
    "read by the chief, eager": (SlowCopy, _read_by_the_chief, {"run_eagerly": True}),
    "several steps an execution": (SlowCopy, _dense, {"steps_per_execution": 2}),
}


def whole_steps(cluster, names, policy="asynchronous", rows_on_one_device=5):
    """Returns by name the largest difference to one device in all that training, evaluation and prediction give."""
    models.in_double_precision()
    return {name: _difference(cluster, policy, rows_on_one_device, *CASES[name]) for name in names}


def _difference(cluster, policy, rows_on_one_device, make_model, data, options):
    alone = _numbers(contextlib.nullcontext, make_model, data().batch(rows_on_one_device), options)
    placed = models.strategy(cluster, policy)
    distributed = _numbers(placed.scope, make_model, data().batch(5), options)
    assert placed.statistics["total"]["dropped"] == 0
    assert placed.statistics["total"]["applied"] == 10  # Two epochs of five batches.
    return float(np.max(np.abs(np.subtract(alone, distributed))))


def _numbers(scope, make_model, data, options):
    keras.utils.set_random_seed(3)
    with scope():
        model = make_model()
        model.compile(keras.optimizers.Adam(0.1), "mse", metrics=["mae"], **options)
    history = model.fit(data, epochs=2, verbose=0).history
    evaluated = model.evaluate(data, verbose=0)
    predicted = model.predict(data, verbose=0)
    found = [*history.values(), evaluated, predicted, *model.get_weights(), int(model.optimizer.iterations)]
    return np.concatenate([np.ravel(part) for part in found])


def refused_in_shards(cluster):
    """Returns what is said of such steps where a trained variable lies in shards."""
    texts = {}
    for name in ("eager", "reads what it applied"):
        make_model, data, options = CASES[name]
        partitioner = tf.distribute.experimental.partitioners.FixedShardsPartitioner(2)
        placed = models.strategy(cluster, partitioner=partitioner)
        try:
            _numbers(placed.scope, make_model, data().batch(5), options)
        except ValueError as error:
            texts[name] = str(error)
    return texts
