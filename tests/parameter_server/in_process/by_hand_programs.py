"""Runs on the chief: optimizers that are applied in the strategy's scope outside of any step, and odd batches."""

import inspect

import keras
import numpy as np
import tensorflow as tf

from tests.parameter_server.in_process import models
from tfdist_ext.update_policies import BoundedStaleness

OPTIMIZERS = {
    name: kind
    for name, kind in vars(keras.optimizers).items()
    if inspect.isclass(kind) and "learning_rate" in inspect.signature(kind.__init__).parameters
}
OPTIONS = {
    "accumulating": lambda: keras.optimizers.SGD(0.1, momentum=0.9, gradient_accumulation_steps=2),
    "averaging": lambda: keras.optimizers.Adam(0.1, use_ema=True, ema_overwrite_frequency=2),
    "clipping": lambda: keras.optimizers.Adam(0.1, global_clipnorm=0.01),
    "decaying": lambda: keras.optimizers.AdamW(0.1, weight_decay=0.1),
    "scaling": lambda: keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.1), initial_scale=4.0),
}
# Keras' `momentum_old` is the variable itself, which has moved when it is read; of a shard it is what it says.
OTHERWISE_IN_SHARDS = ("ScheduleFreeAdamW",)


def _trained_by_hand(make):
    """Applies dense and sparse gradients, eagerly and in a function; returns the variables and the counter."""
    table = keras.Variable(np.arange(12.0).reshape(6, 2) / 7, dtype="float64", name="table")
    vector = keras.Variable([1.0, 2.0], dtype="float64", name="vector")
    optimizer = make()
    dense, small = tf.constant(np.arange(12.0).reshape(6, 2) - 3), tf.constant([0.1, -0.2], tf.float64)
    numbers, shape = tf.constant([4, 1]), tf.constant([6, 2])
    rows = tf.IndexedSlices(tf.constant([[1.0, 2.0], [3.0, 4.0]], tf.float64), numbers, shape)
    optimizer.apply([dense, small], [table, vector])
    optimizer.apply_gradients([(rows, table), (small, vector)])
    apply = tf.function(lambda: optimizer.apply([dense, small]))
    apply()
    apply()
    values = [np.array(variable.numpy()) for variable in (table, vector)]
    return [*values, np.array(int(optimizer.iterations))]


def by_hand(cluster, num_shards):
    """Returns for each optimizer how far its variables are from those of one device, or the words of its error."""
    models.in_double_precision()
    makes = {name: lambda kind=kind: kind(learning_rate=0.1) for name, kind in OPTIMIZERS.items()} | OPTIONS
    partitioner = tf.distribute.experimental.partitioners.FixedShardsPartitioner(num_shards)
    placed = models.strategy(cluster, BoundedStaleness(0), partitioner if num_shards > 1 else None)
    found = {}
    for name, make in makes.items():
        alone = _trained_by_hand(make)
        try:
            with placed.scope():
                values = _trained_by_hand(make)
        except ValueError as error:
            found[name] = str(error)
            continue
        found[name] = max(float(np.abs(one - other).max()) for one, other in zip(alone, values, strict=True))
    return found


# --- batches that are no plain tensors -----------------------------------------------------------------------------
class _Scale(keras.layers.Layer):
    """One weight for all numbers of a ragged batch."""

    def build(self, input_shape=None):
        self.weight = self.add_weight(shape=(), initializer="ones")

    def call(self, x):
        return x * self.weight


def _distance(targets, outputs):
    return tf.reduce_sum((outputs.to_tensor() - 3 * targets.to_tensor()) ** 2, axis=-1)


def _ragged_model():
    model = keras.Sequential([_Scale()])
    model.compile(keras.optimizers.SGD(0.01), _distance)
    return model


def _sparse_model():
    keras.utils.set_random_seed(1)
    model = keras.Sequential([keras.layers.Dense(2)])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    return model


def _ragged_batches():
    rows = [[1.0], [2.0, 3.0], [4.0, 5.0, 6.0], [1.0]]
    for number in (4, 4, 3):
        batch = tf.ragged.constant(rows[:number], dtype=tf.float64)
        yield batch, batch


def _sparse_batches():
    draws = np.random.default_rng(0)
    for number in (4, 4, 3):
        rows = draws.normal(size=(number, 5)) * (draws.random((number, 5)) < 0.4)
        yield tf.sparse.from_dense(rows), draws.normal(size=(number, 2))


BATCHES = {"ragged": (_ragged_model, _ragged_batches), "sparse": (_sparse_model, _sparse_batches)}
USES = {
    "fit": lambda model, batches: model.fit(batches(), verbose=0) and model.get_weights(),
    "evaluate": lambda model, batches: [model.evaluate(batches(), verbose=0)],
    "predict": lambda model, batches: [model.predict(batches(), verbose=0)],
    "train_on_batch": lambda model, batches: [
        model.train_on_batch(*next(batches())),
        *model.get_weights(),
    ],
    "test_on_batch": lambda model, batches: [model.test_on_batch(*next(batches()))],
    "predict_on_batch": lambda model, batches: [model.predict_on_batch(next(batches())[0])],
}


def _as_arrays(values):
    return [np.asarray(v.to_tensor() if isinstance(v, tf.RaggedTensor) else v, "float64") for v in values]


def odd_batches(cluster):
    """Returns how far each use of batches of a Python generator is from one device, of models that are new."""
    models.in_double_precision()
    placed = models.strategy(cluster, BoundedStaleness(0))
    found = {}
    for kind, (make, batches) in BATCHES.items():
        for name, use in USES.items():
            alone = _as_arrays(use(make(), batches))
            with placed.scope():
                values = _as_arrays(use(make(), batches))
            pairs = zip(alone, values, strict=True)
            found[f"{kind}, {name}"] = max(float(np.abs(one - other).max()) for one, other in pairs)
    return found


# --- optimizers that look at whole variables, in `fit` ----------------------------------------------------------------
IN_ONE_PIECE = {
    "Adafactor": lambda: keras.optimizers.Adafactor(0.05),
    "Lamb": lambda: keras.optimizers.Lamb(0.05),
    "Muon": lambda: keras.optimizers.Muon(0.05),
    "accumulating": lambda: keras.optimizers.Adam(0.05, gradient_accumulation_steps=3),
}


def trained_in_shards(cluster):
    """Returns for each how far a table and a kernel, each on two ps, are from those of one device after 2 epochs."""
    models.in_double_precision()
    halves = tf.distribute.experimental.partitioners.FixedShardsPartitioner(2)
    placed = models.strategy(cluster, BoundedStaleness(0), halves)
    draws = np.random.default_rng(0)
    # No id twice in a batch: on one device Keras takes each by itself.
    data = draws.permutation(66).reshape(22, 3), draws.normal(size=(22, 1))

    def weights(strategy, make):
        keras.utils.set_random_seed(1)
        with strategy.scope():
            ids = keras.Input((3,), dtype="int64")
            rows = keras.layers.Flatten()(keras.layers.Embedding(66, 4)(ids))
            model = keras.Model(ids, keras.layers.Dense(1)(keras.layers.Dense(6, "tanh")(rows)))
            model.compile(make(), "mse")
        model.fit(models.batched(data, 4), epochs=2, verbose=0)
        return np.concatenate([weight.ravel() for weight in model.get_weights()])

    alone = tf.distribute.get_strategy()
    return {
        name: float(np.abs(weights(placed, make) - weights(alone, make)).max())
        for name, make in IN_ONE_PIECE.items()
    }
