"""Programs whose weights are used in unusual places. They run on one device, or with `shard_weights` on workers."""

from unittest import mock

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import programs
from tests.synchronous.model_parallel.programs import LENGTH, VOCABULARY


def around(*middle, kind=keras.Model, embedding=None):
    tokens = keras.Input((LENGTH,), dtype="int64")
    x = (embedding or layers.Embedding(VOCABULARY, 6))(tokens)
    for layer in middle:
        x = layer(x)
    return kind(tokens, layers.Dense(VOCABULARY)(x))


class Wrapped(keras.Layer):
    """Calls two dense layers through `wrap(function, x)`."""

    def __init__(self, wrap):
        super().__init__()
        self.wrap, self.first, self.second = wrap, layers.Dense(6, "tanh"), layers.Dense(6, "tanh")

    def build(self, shape):
        self.first.build(shape)
        self.second.build(shape)

    def compute_output_shape(self, shape):
        return shape

    def call(self, x):
        return self.wrap(self, x)


def lora():
    model = around(layers.EinsumDense("abc,cd->abd", (LENGTH, 6), "tanh"), layers.Dense(7, "tanh"))
    for layer in model.layers[1:]:
        layer.enable_lora(2)
    return model


def quantized():
    model = around(layers.Dense(7, "tanh"))
    model.layers[2].quantize("int8")
    model.layers[2].enable_lora(2)
    return model


class Adversarial(keras.Model):
    """Updates in place, and then uses the new weights through a function that has been called before."""

    def train_step(self, data):
        forward = tf.function(lambda x: self(x))
        for sign, weights in ((1.0, self.trainable_weights[:2]), (-0.5, self.trainable_weights[2:])):
            with tf.GradientTape() as tape:
                loss = sign * ops.mean(ops.square(forward(data[0]) - 1))
            self.optimizer.apply(tape.gradient(loss, weights), weights)
        return {"last": ops.mean(self(data[0]))}

    def compile(self, optimizer, *args, metrics=None, **kwargs):
        super().compile(optimizer, *args, **kwargs)
        optimizer.build(self.trainable_weights)


class Contrastive(keras.Model):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        flat = ops.reshape(y_pred, (-1, LENGTH * VOCABULARY))
        return ops.mean(ops.logsumexp(flat @ ops.transpose(flat), axis=1))


def with_unconnected():
    model = around(layers.Dense(6))
    model.unused = model.add_weight(shape=(4, 4), initializer="ones", regularizer="l2")
    return model


_DETERMINISTIC = "transformer", "convolutions", "prelu", "regularized", "penalty"
MODELS = {
    **{name: model for name, model in programs.MODELS.items() if name in _DETERMINISTIC},
    "tied": lambda: programs.transformer(tied=True),
    "recurrent": lambda: around(layers.Bidirectional(layers.LSTM(3, return_sequences=True))),
    "branches": lambda: around(
        Wrapped(
            lambda s, x: tf.cond(tf.shape(x)[1] > 2, lambda: s.first(x), lambda: s.second(x)) + s.second(x)
        )
    ),
    "remat": lambda: around(Wrapped(lambda s, x: keras.remat(lambda y: s.second(s.first(y)))(x))),
    "shared": lambda: around(Wrapped(lambda s, x: s.first(s.second(s.first(x))))),
    "lora": lora,
    "quantized": quantized,
    "spectral": lambda: around(layers.SpectralNormalization(layers.Dense(6))),
    "in place": lambda: around(layers.Dense(6, "tanh"), kind=Adversarial),
    "contrastive": lambda: around(layers.Dense(6, "tanh"), kind=Contrastive),
    "penalty only": with_unconnected,
    "table": lambda: around(
        layers.Dense(6), embedding=tfdist_ext.layers.ShardedEmbedding(VOCABULARY, 6, shard_over_workers=True)
    ),
}


# Adam on one device would square the gradient of each repeated ID on its own.
OPTIMIZERS = {**programs.OPTIMIZERS, "momentum": lambda: keras.optimizers.SGD(0.1, momentum=0.5)}


def compiled(model="transformer", optimizer="momentum", **options):
    built = MODELS[model]()
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    metrics = None if model == "penalty" else ["accuracy"]
    built.compile(OPTIMIZERS[optimizer](), loss, metrics=metrics, **options)
    return built


def fraction_held(variables):
    """Returns the part of the matrices among some variables that this worker stores."""
    matrices = [variable for variable in variables if variable.ndim > 1]
    return programs.local_elements(matrices) / max(1, sum(np.prod(v.shape) for v in matrices))


def run(strategy, swaps=False, **options):
    """Returns the results of `fit`, `evaluate`, `predict` and direct calls."""
    callbacks = [keras.callbacks.SwapEMAWeights(swap_on_epoch=True)] if swaps else []
    result = oracle.train(strategy, lambda: compiled(**options), programs.dataset(), callbacks=callbacks)
    model, (tokens, _) = result.pop("model"), next(iter(programs.dataset()))
    result["weights"] += [model.predict(programs.dataset(), verbose=0), model(tokens).numpy()]
    result["weights"].append(tf.function(model)(tokens).numpy())
    return result | {"held": max(fraction_held(model.weights), fraction_held(model.optimizer.variables))}


def phases(strategy):
    """Trains a head on frozen layers, and then everything."""
    keras.utils.set_random_seed(1)
    with oracle.scope_of(strategy):
        model = around(layers.Dense(6, "tanh", trainable=False))
    for _ in range(2):
        with oracle.scope_of(strategy):
            model.compile(OPTIMIZERS["momentum"](), keras.losses.SparseCategoricalCrossentropy(True))
        model.fit(programs.dataset(), verbose=0, shuffle=False)
        model.trainable = True
    return model.get_weights()


def custom_loop(strategy, nests=False, logs=None):
    """Trains with `strategy.run` in a loop of a `tf.function`, which then calls the model outside of a step."""
    is_logging = logs and strategy.extended.worker_index == 0
    writer = tf.summary.create_file_writer(logs) if is_logging else tf.summary.create_noop_writer()
    keras.utils.set_random_seed(1)
    strategy = strategy or tf.distribute.get_strategy()
    with strategy.scope():
        model, optimizer = around(layers.Dense(40, "tanh"), layers.Dense(9)), OPTIMIZERS["momentum"]()
        optimizer.build(model.trainable_weights)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)

    def step(x, y):
        with tf.GradientTape() as tape:
            value = loss(y, model(x))
        sources = [weight.value for weight in model.trainable_weights]
        gradients = tape.gradient(value, sources, unconnected_gradients="zero")
        with writer.as_default():
            tf.summary.write("norm", tf.linalg.global_norm(gradients), step=optimizer.iterations.value)
        if is_logging:
            tf.print(tf.linalg.global_norm(gradients))
        optimizer.apply(gradients, model.trainable_weights)

    @tf.function
    def epoch(batches, tokens):
        for batch in batches:
            strategy.run((lambda x, y: tf.function(step)(x, y)) if nests else step, batch)
        return model(tokens)

    batches = strategy.experimental_distribute_dataset(programs.dataset())
    outputs = [epoch(batches, tf.ones((2, LENGTH), tf.int64)).numpy() for _ in range(2)]
    return [*outputs, *model.get_weights()]


def tensorflow_checkpoint(strategy, folder):
    """Returns the state of a trained model, and of a new one that has read it with `tf.train.Checkpoint`."""
    with strategy.scope():
        models = compiled("shared"), compiled("shared")
        models[1].optimizer.build(models[1].trainable_weights)
    models[0].fit(programs.dataset(), verbose=0, shuffle=False)
    path = tf.train.Checkpoint(model=models[0]).write(f"{folder}/{strategy.extended.worker_index}")
    tf.train.Checkpoint(model=models[1]).read(path).expect_partial()
    return [[v.numpy() for v in (*model.weights, *model.optimizer.variables)] for model in models]


def collectives(strategy):
    """Returns the gathers (g) and the reduce-scatters (r) of a step, in the order in which they start."""
    with strategy.scope():
        model = keras.Sequential([keras.Input((32,)), *(layers.Dense(32, use_bias=False) for _ in range(6))])
        model.compile("sgd", "mse")
    x, seen, group = np.ones((4, 32)), [], strategy.process_group
    model.train_on_batch(x, x)
    gather, scatter = group.submit_gather_segments, group.submit_reduce_scatter
    with (
        mock.patch.object(
            group, "submit_gather_segments", lambda *a, **k: seen.append("g") or gather(*a, **k)
        ),
        mock.patch.object(
            group, "submit_reduce_scatter", lambda *a, **k: seen.append("r") or scatter(*a, **k)
        ),
    ):
        model.train_on_batch(x, x)
    return "".join(seen)


def misuse(strategy, case):
    """Returns the error of an unsupported program."""
    with strategy.scope():
        model = compiled("shared", "lamb" if case == "lamb" else "sgd")
    first, second = model.layers[2].first, model.layers[2].second
    try:
        if case == "lamb":
            model.fit(programs.dataset(), verbose=0, shuffle=False)
        elif case == "nested update":
            custom_loop(strategy, nests=True)
        elif case == "lora outside":
            model.layers[3].enable_lora(2)
            with strategy.scope():
                model.compile("adam", "sparse_categorical_crossentropy")
            model.fit(programs.dataset(), verbose=0, shuffle=False)
        elif case == "dataset":
            programs.dataset().map(lambda x, y: model(x))
        elif case == "xla":
            tf.function(first, jit_compile=True)(tf.ones((1, 6), tf.float64))
        else:
            (first if strategy.extended.worker_index else second)(tf.ones((1, 6), tf.float64))
    except (NotImplementedError, ValueError, tfdist_ext.errors.TfdistError) as error:
        return str(error)


def on_workers(strategy=None, program="run", **options):
    return globals()[program](programs.strategy_of(shard_weights=True, **strategy or {}), **options)
