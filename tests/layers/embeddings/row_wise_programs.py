"""Trains tables with one accumulator per row, and computes the same in NumPy."""

import contextlib

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, optimizers

import tfdist_ext
from tests.layers.embeddings import checkpoint_programs
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.slots import row_slots
from tfdist_ext._src.sharding.variable import is_sharded, layout_of
from tfdist_ext.checkpoint import TrainingState, warm_start
from tfdist_ext.layers import ShardedEmbedding
from tfdist_ext.optimizers import RowWiseAdagrad

ROWS, RATE, BATCH = 700, 0.125, 8
INITIAL_SUM = float(np.float32(0.1))  # Keras rounds constants to float32.
_random = np.random.default_rng(0)
IDS, LABELS = _random.choice([0, 1, 40, 70, 130, 333, 699], (24, 2)), _random.normal(size=(24, 1))


class CustomRowWise(keras.Optimizer):
    """The rule of `RowWiseAdagrad` as users write it, with slots of shape `(rows, *rest)`."""

    def __init__(self, rest=(1,), is_named=True):
        super().__init__(RATE)
        self.rest, self.is_named = rest, is_named

    def build(self, variables):
        super().build(variables)
        self.sums = [
            self.add_variable(
                (v.shape[0], *self.rest),
                keras.initializers.Constant(0.1),
                name=v.path.replace("/", "_") + "_sum" if self.is_named else None,
            )
            for v in variables
        ]

    def update_step(self, gradient, variable, learning_rate):
        gradient = tf.convert_to_tensor(gradient)
        sums = self.sums[self._get_variable_index(variable)]
        self.assign_add(sums, keras.ops.mean(gradient**2, 1, keepdims=bool(self.rest)))
        roots = keras.ops.reshape(keras.ops.sqrt(sums + 1e-7), (-1, 1))
        self.assign_sub(variable, learning_rate * gradient / roots)


def _multi():
    tables = {".*/embeddings": RowWiseAdagrad(RATE)}
    return optimizers.MultiOptimizer(optimizers.OptimizerMap(optimizers.Adam(0.01), tables))


OPTIMIZERS = {
    "row-wise": lambda: RowWiseAdagrad(RATE),
    "clipped": lambda: RowWiseAdagrad(RATE, global_clipnorm=0.02),
    "scaled": lambda: optimizers.LossScaleOptimizer(RowWiseAdagrad(RATE, clipnorm=0.02)),
    "dense": lambda: RowWiseAdagrad(RATE, weight_decay=0.1, use_ema=True, gradient_accumulation_steps=2),
    "multi": _multi,
    "scaled multi": lambda: optimizers.LossScaleOptimizer(_multi()),
    "custom": CustomRowWise,
    "custom vector": lambda: CustomRowWise(rest=()),
    "custom unnamed": lambda: CustomRowWise(is_named=False),
}


def strategy_of(where, **options):
    if where == "ps":
        cluster = tfdist_ext.cluster.in_process(1, 2)
        return tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.BoundedStaleness(0))
    if where == "workers":
        return tfdist_ext.MultiWorkerMirroredStrategy(**options)
    return None if where == "one device" else oracle.mirrored({"one replica": 1, "two replicas": 2}[where])


def build(
    where="workers",
    optimizer="row-wise",
    sharded=(True, True),
    num_shards=None,
    rows=ROWS,
    dtype="float64",
    jit_compile=False,
    **options,
):
    """Returns a linear model of two tables with the same number of rows; None in `sharded` is Keras' layer."""
    keras.backend.clear_session()
    keras.config.set_floatx(dtype)
    keras.utils.set_random_seed(1)
    lazy = optimizer.startswith("custom")
    with oracle.scope_of(strategy_of(where, **options)):
        ids = keras.Input((2,), dtype="int64")
        tables = [
            layers.Embedding(rows, width, name=name)
            if over is None
            else ShardedEmbedding(
                rows,
                width,
                name=name,
                shard_over_workers=over,
                num_shards=num_shards if over else 1,
                lazy=lazy,
            )
            for name, width, over in zip(("users", "items"), (4, 2), sharded, strict=True)
        ]
        features = layers.Concatenate()([table(ids[:, index]) for index, table in enumerate(tables)])
        model = keras.Model(ids, layers.Dense(1, use_bias=False, name="head")(features))
        model.compile(OPTIMIZERS[optimizer](), "mse", jit_compile=jit_compile)
    return model


def fit(model):
    data = oracle.batched((IDS, LABELS.astype(keras.config.floatx())), BATCH)
    model.fit(data, verbose=0, shuffle=False)


def values_of(model):
    """Returns the weights and the slots of the tables, which must be sharded like them."""
    pairs = [(table, slot) for table in model.weights[:2] for slot in row_slots(model.optimizer, table)]
    assert all(layout_of(t).blocks == layout_of(slot).blocks for t, slot in pairs if is_sharded(t))
    return [*model.get_weights(), *(slot.numpy().reshape(slot.shape[0], -1) for _, slot in pairs)]


@checkpoint_programs.small_limits()
def trained(**options):
    model = build(**options)
    with (
        contextlib.nullcontext()
        if options.get("optimizer") == "dense"
        else checkpoint_programs.no_whole_tables()
    ):
        fit(model)
    return values_of(model)


def in_numpy(max_norm=np.inf, dtype="float64"):
    """Returns what `trained` should. With one output, a row of the kernel is one element."""
    weights = [w.astype("float64") for w in build("one device", dtype=dtype).get_weights()]
    sums = [np.full((len(w), 1), INITIAL_SUM) for w in weights]
    for ids, labels in zip(
        np.split(IDS, len(IDS) // BATCH), np.split(LABELS, len(IDS) // BATCH), strict=True
    ):
        users, items, kernel = weights
        features = np.concatenate([users[ids[:, 0]], items[ids[:, 1]]], 1)
        errors = 2 * (features @ kernel - labels) / BATCH
        gradients = [np.zeros_like(users), np.zeros_like(items), features.T @ errors]
        np.add.at(gradients[0], ids[:, 0], errors @ kernel[:4].T)
        np.add.at(gradients[1], ids[:, 1], errors @ kernel[4:].T)
        factor = min(1, max_norm / np.sqrt(sum(np.sum(g**2) for g in gradients)))
        for weight, total, gradient in zip(weights, sums, gradients, strict=True):
            total += np.mean((factor * gradient) ** 2, 1, keepdims=True)
            weight -= RATE * factor * gradient / np.sqrt(total + 1e-7)
    return [*weights, *sums[:2]]


def fails(match, **options):
    model = build(**options)
    with pytest.raises((ValueError, NotImplementedError), match=match):
        fit(model)


@checkpoint_programs.small_limits()
def continued(source, target, **options):
    """Restores a directory, trains for one epoch, and saves to another."""
    model = build(**options)
    with oracle.scope_of(compat.strategy_of(model)):
        model.optimizer.build(model.trainable_variables)
    state = TrainingState(model, allow_missing=["input"])
    with checkpoint_programs.no_whole_tables():
        checkpoint_programs.manager_of(state, source).restore_or_initialize()
        fit(model)
        manager = checkpoint_programs.manager_of(state, target)
        manager.restore_or_initialize()
        manager.save(wait=True)
        manager.wait()
    return values_of(model)


@checkpoint_programs.small_limits()
def warm_started(source, **options):
    """Returns the values of a model with 200 more rows, before and after a warm start."""
    model = build(rows=ROWS + 200, **options)
    before = model.get_weights()
    warm_start(model, source, slots=True)
    return before, values_of(model)
