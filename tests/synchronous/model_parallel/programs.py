"""A small transformer and other programs that run on one device or, through `on_workers`, under a layout."""

import keras
import numpy as np
import tensorflow as tf
from keras import ops, optimizers

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tfdist_ext import events, layers
from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

VOCABULARY, LENGTH, WIDTH = 11, 5, 6


def dataset():
    """Returns batches of 8, 8 and 1 padded sequences."""
    tokens = np.random.default_rng(0).integers(1, VOCABULARY, (17, LENGTH + 1))
    tokens[::3, -3:] = 0
    return oracle.batched((tokens[:, :-1], tokens[:, 1:]), 8)


def transformer(dropout=0.0, tied=False, between=None, kind=keras.Model, **dense):
    """Returns one block, with sizes that two workers do not divide."""
    tokens = keras.Input((LENGTH,), dtype="int64")
    embedding = layers.VocabularyParallelEmbedding(VOCABULARY, WIDTH, "normal", mask_zero=True)
    x = embedding(tokens)
    normal = keras.layers.LayerNormalization()(x)
    x = keras.layers.add(
        [x, layers.HeadParallelAttention(3, 2, dropout=dropout)(normal, normal, use_causal_mask=True)]
    )
    hidden = layers.ColumnParallelDense(9, "gelu", **dense)(keras.layers.LayerNormalization()(x))
    hidden = keras.layers.Dropout(dropout)(between(hidden, x) if between else hidden)
    x = keras.layers.add([x, layers.RowParallelDense(WIDTH)(hidden)])
    return kind(tokens, embedding(x, reverse=True) if tied else layers.ColumnParallelDense(VOCABULARY)(x))


def convolutions():
    norm = keras.constraints.MaxNorm(0.5)
    return keras.Sequential(
        [
            keras.Input((LENGTH,), dtype="int64"),
            keras.layers.Embedding(VOCABULARY, 4),
            keras.layers.Conv1D(8, 3, padding="causal", activation="tanh"),
            keras.layers.Dense(1, kernel_constraint=norm),
            keras.layers.Dense(VOCABULARY),
        ]
    )


class WithGradientPenalty(keras.Model):
    """Computes with whole gradients, which also needs second derivatives."""

    def train_step(self, data):
        with tf.GradientTape() as outer:
            with tf.GradientTape() as tape:
                loss = ops.mean(ops.square(self(data[0], training=True) - 1))
            loss += tf.linalg.global_norm(tape.gradient(loss, self.trainable_weights[-4:]))
        gradients, norm = tf.clip_by_global_norm(outer.gradient(loss, self.trainable_weights), 0.1)
        self.optimizer.apply(gradients, self.trainable_weights)
        return {"norm": norm}


class Normalized(optimizers.SGD):
    def update_step(self, gradient, variable, learning_rate):
        super().update_step(gradient / (tf.norm(gradient) + 0.1), variable, learning_rate)


MODELS = {
    "transformer": transformer,
    "convolutions": convolutions,
    "dropout": lambda: transformer(dropout=0.3, tied=True),
    "gated": lambda: transformer(between=lambda h, x: h * layers.ColumnParallelDense(9, "silu")(x)),
    "normalized": lambda: transformer(between=lambda h, x: keras.layers.LayerNormalization()(h)),
    "prelu": lambda: transformer(between=lambda h, x: keras.layers.PReLU()(h) * keras.layers.Dense(1)(x)),
    "regularized": lambda: transformer(kernel_regularizer="l2", activity_regularizer="l1"),
    "penalty": lambda: transformer(kind=WithGradientPenalty),
}
# The bias of attention keys has a zero gradient. A small epsilon would amplify its rounding errors.
ADAM = {"learning_rate": 0.01, "epsilon": 1e-3}
OPTIMIZERS = {
    "adam": lambda: optimizers.Adam(**ADAM),
    "sgd": lambda: optimizers.SGD(0.1),
    "clipnorm": lambda: optimizers.Nadam(**ADAM, clipnorm=0.05),
    "everything": lambda: optimizers.LossScaleOptimizer(
        optimizers.AdamW(
            **ADAM,
            weight_decay=0.1,
            global_clipnorm=0.1,
            gradient_accumulation_steps=2,
            use_ema=True,
            ema_momentum=0.5,
            ema_overwrite_frequency=2,
        ),
        dynamic_growth_steps=2,
    ),
    "lamb": lambda: optimizers.Lamb(**ADAM, global_clipnorm=0.1),
    "adafactor": lambda: optimizers.Adafactor(0.01, epsilon_1=1e-6),
    "muon": lambda: optimizers.Muon(**ADAM, exclude_layers=["key/bias"]),
    "custom": lambda: Normalized(0.1, momentum=0.5),
}


def compiled(model="transformer", optimizer="adam", **options):
    built = MODELS[model]()
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    built.compile(
        OPTIMIZERS[optimizer](), loss, metrics=None if model == "penalty" else ["accuracy"], **options
    )
    return built


def local_elements(variables):
    return sum(storage_of(compat.stored(v)).local_part.shape.num_elements() for v in variables if v.ndim)


def run(strategy, swaps=False, **options):
    """Returns the results of `fit`, `evaluate` and `predict`."""
    reasons = []
    listener = events.subscribe(
        lambda event, fields: event == "step_planned" and reasons.append(fields["reason"])
    )
    callbacks = [keras.callbacks.SwapEMAWeights(swap_on_epoch=True)] if swaps else []
    try:
        result = oracle.train(strategy, lambda: compiled(**options), dataset(), callbacks=callbacks)
        model = result.pop("model")
        result["weights"].append(model.predict(dataset(), verbose=0))
    finally:
        events.unsubscribe(listener)
    sizes = {
        "num_weights": local_elements(model.weights),
        "num_slots": local_elements(model.optimizer.variables),
    }
    return {**result, **sizes, "serial": list(filter(None, reasons))}


def resume(strategy, folder, step=None, epochs=2, **options):
    """Trains from a step of the checkpoints in a folder, or from the newest, and returns the final state."""
    keras.backend.clear_session()
    keras.utils.set_random_seed(3)
    with oracle.scope_of(strategy):
        model = compiled(**options)
    state = TrainingState(model, dataset())
    manager = TrainingCheckpointManager(state, folder, save=EverySteps(2), keep=LatestN(20))
    manager.restore_or_initialize(step)
    first = int(model.optimizer.iterations.numpy())
    model.fit(state.dataset, epochs=epochs, callbacks=[manager.keras_callback()], verbose=0, shuffle=False)
    return {
        "first": first,
        "weights": model.get_weights(),
        "optimizer": [v.numpy() for v in model.optimizer.variables],
    }


def strategy_of(tensor=1, pipeline=1, shard_optimizer=False, floatx="float64", **arguments):
    keras.config.set_floatx(floatx)
    # Small buckets, so that some are sent during backpropagation.
    return tfdist_ext.MultiWorkerMirroredStrategy(
        communication_options=tf.distribute.experimental.CommunicationOptions(bytes_per_pack=1024),
        layout=tfdist_ext.Layout(tensor=tensor, pipeline=pipeline),
        shard_optimizer=shard_optimizer,
        **arguments,
    )


def on_workers(strategy, program="run", **options):
    return globals()[program](strategy_of(**strategy), **options)
