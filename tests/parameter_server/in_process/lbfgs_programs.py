"""Runs on the chief: L-BFGS of whole models."""

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tests.parameter_server.in_process import models
from tests.synchronous.mirrored import oracle

_IN_TWO = tf.distribute.experimental.partitioners.FixedShardsPartitioner(2)


def clicks(rows=203, features=5):
    """Returns features and 0 or 1, which depends on them and on chance."""
    random = np.random.default_rng(0)
    x = random.normal(size=(rows, features))
    chance = random.logistic(size=rows)
    return x, (x @ np.linspace(-1, 1, features) + chance > 0).astype("float64")[:, None]


class _Points(keras.callbacks.Callback):
    """Keeps all weights after each iteration, as one vector."""

    def __init__(self):
        super().__init__()
        self.seen = []

    def on_epoch_end(self, epoch, logs=None):
        self.seen.append(np.concatenate([weight.ravel() for weight in self.model.get_weights()]))


def logistic_regression(cluster, batch_size=16, reduction="sum_over_batch_size", rows=203, **arguments):
    """Returns the weights after each iteration, and what else is known; the kernel lies on two ps."""
    models.in_double_precision()
    strategy = models.strategy(cluster, partitioner=_IN_TWO)
    with strategy.scope():
        kernel = {"kernel_initializer": "zeros"}
        if reduction != "sum":
            # Keras keeps it in single precision, which holds this number exactly.
            kernel["kernel_regularizer"] = keras.regularizers.L2(2**-7)
        model = keras.Sequential([keras.Input((5,)), keras.layers.Dense(1, **kernel)])
        loss = keras.losses.BinaryCrossentropy(from_logits=True, reduction=reduction)
        model.compile(loss=loss, metrics=[keras.metrics.BinaryAccuracy(threshold=0.0)])
    points = _Points()
    minimum = tfdist_ext.SandblasterLBFGS(gradient_tolerance=1e-9, loss_tolerance=0.0, **arguments).minimize(
        model, models.batched(clicks(rows), batch_size), callbacks=[points]
    )
    return {
        "points": points.seen,
        "loss": minimum.loss,
        "reason": minimum.reason,
        "history": minimum.history,
        "gradients": minimum.num_gradients,
    }


class _OwnStep(keras.Model):
    """A step written by hand, as Keras' guide to custom steps shows it."""

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = keras.ops.mean(keras.ops.square(y - self(x, training=True)))
            scaled = self.optimizer.scale_loss(loss)
        gradients = tape.gradient(scaled, self.trainable_variables)
        self.optimizer.apply(gradients, self.trainable_variables)
        return {"loss": loss}


def kinds_of_models(cluster):
    """Returns for models of different kinds the loss that L-BFGS has reached, and what `evaluate` finds there."""
    models.in_double_precision()
    random = np.random.default_rng(1)
    ids, x, y = random.integers(0, 40, (120, 3)), random.normal(size=(120, 3)), random.normal(size=(120, 1))

    def table():
        inputs = keras.Input((3,), dtype="int64")
        rows = keras.layers.Embedding(40, 4)(inputs)
        return keras.Model(inputs, keras.layers.Dense(1)(keras.layers.Flatten()(rows)))

    def network(kind=keras.Model):
        inputs = keras.Input((3,))
        return kind(inputs, keras.layers.Dense(1)(keras.layers.Dense(6, "tanh")(inputs)))

    outcomes = {}
    cases = {"table": (table, ids), "network": (network, x), "own step": (lambda: network(_OwnStep), x)}
    for name, (make, features) in cases.items():
        strategy = models.strategy(cluster, partitioner=_IN_TWO)
        with strategy.scope():
            model = make()
            model.compile(loss="mse")
        data = models.batched((features, y), 32)
        before = model.evaluate(data, verbose=0)
        minimum = tfdist_ext.SandblasterLBFGS(max_iterations=15).minimize(model, data)
        outcomes[name] = {"before": before, "reached": minimum.loss, "seen": model.evaluate(data, verbose=0)}
    return outcomes


def kinds_of_data(cluster):
    """Returns the weights of a linear model that L-BFGS finds in the same rows, however they come, by least squares."""
    models.in_double_precision()
    models.strategy(cluster)  # Connects: an iterator of the chief from before would be of no use.
    random = np.random.default_rng(2)
    x, y = random.normal(size=(60, 3)), random.normal(size=(60, 1))
    rows = tf.data.Dataset.from_tensor_slices((x, y))
    specs = tuple(tf.TensorSpec([None, width], tf.float64) for width in (3, 1))
    kinds = {
        "filtered rows": rows.filter(lambda x, y: True).batch(7),
        "filtered batches": rows.batch(20).filter(lambda x, y: True),
        "of the chief": tf.data.Dataset.from_generator(lambda: iter(rows.batch(7)), output_signature=specs),
        "shuffled": rows.shuffle(60).batch(7),
        "one batch": rows.batch(60),
        "twice": rows.batch(20).cache().repeat(2),
    }
    found = {}
    for name, data in kinds.items():
        with models.strategy(cluster).scope():
            model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
            model.compile(loss="mse")
        tfdist_ext.SandblasterLBFGS(gradient_tolerance=1e-10, loss_tolerance=0.0).minimize(model, data)
        found[name] = np.concatenate([weight.ravel() for weight in model.get_weights()])
    best, *_ = np.linalg.lstsq(np.column_stack([x, np.ones(60)]), y[:, 0], rcond=None)
    return {"found": found, "best": best}


def distributed(cluster):
    """Returns how long the shards of a dataset of the caller are, as far as it knows, after L-BFGS has read it."""
    models.in_double_precision()
    strategy = models.strategy(cluster)
    with strategy.scope():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
        model.compile(loss="mse")
    rows = models.batched(oracle.regression_data(12), 4).filter(lambda x, y: True)
    data = strategy.experimental_distribute_dataset(rows)
    tfdist_ext.SandblasterLBFGS(max_iterations=2).minimize(model, data)
    return data.lengths


def normalized(cluster):
    """Returns the loss that L-BFGS has reached with BatchNormalization, and that of `evaluate`, on data far from 0."""
    models.in_double_precision()
    random = np.random.default_rng(2)
    x, y = random.normal(size=(64, 3)), random.normal(size=(64, 1))
    with models.strategy(cluster).scope():
        layers = [keras.layers.BatchNormalization(epsilon=1e-9), keras.layers.Dense(1)]
        model = keras.Sequential([keras.Input((3,)), *layers])
        model.compile(loss="mse")
    data = models.batched((10 * x + 100, y), 64)
    return tfdist_ext.SandblasterLBFGS().minimize(model, data).loss, model.evaluate(data, verbose=0)


def ends(cluster):
    """Returns iterations, gradients and the reason to stop: of single precision, and of a minimum to begin with."""
    models.in_single_precision()
    random = np.random.default_rng(2)
    x, y = (random.normal(size=(60, width)).astype("float32") for width in (3, 1))
    with models.strategy(cluster).scope():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
        model.compile(loss="mse")
    data = models.batched((x, y), 20)
    found = []
    for tolerance in (0.0, 1e-3):
        minimum = tfdist_ext.SandblasterLBFGS(gradient_tolerance=tolerance, loss_tolerance=0.0).minimize(
            model, data
        )
        found.append((minimum.num_iterations, minimum.num_gradients, minimum.reason))
    return found


def refusals(cluster):
    """Returns what is said of models and data that L-BFGS is not for."""
    models.in_double_precision()
    data = models.batched(oracle.regression_data(8), 4)

    def said(data=data, layers=(), compiles=True, loss="mse", partitioner=None, **arguments):
        strategy = models.strategy(cluster, partitioner=partitioner, **arguments)
        with strategy.scope():
            model = keras.Sequential([keras.Input((3,)), *layers, keras.layers.Dense(1)])
            if compiles:
                model.compile(loss=loss)
        return _text_of_error(model, data)

    summed = keras.losses.MeanSquaredError(reduction="sum")
    regularized = [keras.layers.Dense(2, kernel_regularizer="l2")]
    bounded = [keras.layers.Dense(2, kernel_constraint="non_neg")]
    alone = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
    alone.compile(loss="mse")
    return {
        "random": said(layers=[keras.layers.Dropout(0.5)]),
        "not compiled": said(compiles=False),
        "mixture": said(layers=regularized, loss=summed),
        "constraint": said(layers=bounded),
        "rounded": said(transfer_dtype="bfloat16"),
        "endless": said(data.repeat()),
        "arrays": said(np.zeros([8, 3])),
        "empty": said(data.take(0)),
        "single rows": said(data.unbatch()),
        "no number": said(data.map(lambda x, y: (x / 0.0, y))),
        "alone": _text_of_error(alone, data),
    }


def _text_of_error(model, data) -> str:
    try:
        tfdist_ext.SandblasterLBFGS().minimize(model, data)
    except ValueError as error:
        return str(error)
    return "nothing"
