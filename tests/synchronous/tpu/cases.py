"""Small Keras programs, and a function that runs one on emulated cores or on one XLA-compiled CPU."""

import contextlib
import dataclasses
from collections.abc import Callable

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops

import tfdist_ext
from tests.support import tpu_emulator as emulator

_RANDOM = np.random.RandomState(0)
# Three batches of 8 examples, and a partial one.
SIZE, BATCH = 27, 8
ROWS = _RANDOM.randn(SIZE, 4).astype("float32")
LABELS = (ROWS.sum(1, keepdims=True) > 0).astype("float32")
WEIGHTS = _RANDOM.rand(SIZE).astype("float32")
IMAGES = _RANDOM.rand(SIZE, 8, 8, 3).astype("float32")
SEQUENCES = _RANDOM.randn(SIZE, 5, 4).astype("float32")
TOKENS = (_RANDOM.randint(1, 12, (SIZE, 6)) * (np.arange(6) < _RANDOM.randint(2, 7, (SIZE, 1)))).astype(
    "int32"
)


def sgd(**options):
    return lambda: keras.optimizers.SGD(0.1, **options)


def adam():
    # With the default epsilon, Adam amplifies the rounding errors of gradients that are zero.
    return keras.optimizers.Adam(0.01, epsilon=1e-3)


def dense(*middle, kind=keras.Sequential):
    def create():
        inner = [layer() for layer in middle]
        return kind([keras.Input((4,)), layers.Dense(8, "tanh"), *inner, layers.Dense(1, "sigmoid")])

    return create


@dataclasses.dataclass
class Case:
    """A program. `is_padded` is whether one compilation serves all of its training batches."""

    model: Callable = dense()
    data: tuple = (ROWS, LABELS)
    optimizer: Callable = sgd()
    loss: object = "mse"
    options: Callable = dict
    policy: str = "float32"
    is_padded: bool = True
    is_reference_eager: bool = False

    def build(self, strategy=None):
        keras.utils.set_random_seed(1)
        keras.config.set_dtype_policy(self.policy)
        try:
            with contextlib.nullcontext() if strategy is None else strategy.scope():
                model = self.model()
                model.compile(
                    self.optimizer(),
                    self.loss,
                    **self.options(),
                    run_eagerly=self.is_reference_eager and not strategy,
                )
                # XLA's random numbers differ from TensorFlow's. `compile` would refuse it for image layers.
                model._jit_compile = not (strategy or self.is_reference_eager)
        finally:
            keras.config.set_dtype_policy("float32")
        return model

    def dataset(self):
        return tf.data.Dataset.from_tensor_slices(self.data).batch(BATCH)


class HandMean(keras.Sequential):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        return tf.reduce_mean(tf.square(y - y_pred))


class OwnStep(keras.Sequential):
    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.abs(data[1] - self(data[0], training=True)))
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {"error": loss, "examples": tf.shape(data[0])[0]}


class Contrastive(keras.Sequential):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        logits = tf.matmul(y_pred * x, x, transpose_b=True)
        return tf.reduce_mean(
            tf.nn.sparse_softmax_cross_entropy_with_logits(tf.range(tf.shape(x)[0]), logits)
        )


class Centered(layers.Layer):
    def call(self, x):
        return (x - ops.mean(x, 0)) / (1 + ops.max(x))


class Sorted(layers.Layer):
    def call(self, x):
        return x + ops.cumsum(x, 0) / 8


class Counting(layers.Layer):
    """Assigns one variable in a branch, and one from the batch."""

    def build(self, shape):
        self.steps = self.add_weight(shape=(), initializer="zeros", trainable=False)
        self.even = self.add_weight(shape=(), initializer="zeros", trainable=False)
        self.total = self.add_weight(shape=shape[1:], initializer="zeros", trainable=False)

    def call(self, x, training=False):
        def count():
            self.even.assign_add(1.0)
            return tf.constant(0.0)

        if training:
            tf.cond(self.steps % 2 == 0, count, lambda: tf.constant(0.0))
            self.steps.assign_add(1.0)
            self.total.assign_add(ops.sum(x, 0))
        return x * (1 + self.even / 10)


class Sampling(layers.Layer):
    def __init__(self):
        super().__init__()
        self.seeds = keras.random.SeedGenerator(3)

    def call(self, x):
        mean, log_variance = ops.split(x, 2, axis=1)
        self.add_loss(-0.5 * ops.mean(1 + log_variance - mean**2 - ops.exp(log_variance)))
        return mean + ops.exp(log_variance / 2) * keras.random.normal(ops.shape(mean), seed=self.seeds)


class Adversarial(keras.Model):
    """Has two optimizers. The second loss uses the weights that the first has updated."""

    def __init__(self):
        super().__init__()
        self.maker = keras.Sequential([keras.Input((2,)), layers.Dense(4)])
        self.judge = keras.Sequential([keras.Input((4,)), layers.Dense(3, "tanh"), layers.Dense(1)])
        self.second, self.seeds = adam(), keras.random.SeedGenerator(5)
        self.tracker = keras.metrics.Mean("judge")

    def call(self, x):
        return self.judge(x)

    def train_step(self, data):
        real = data[0]
        noise = keras.random.normal((ops.shape(real)[0], 2), seed=self.seeds)
        with tf.GradientTape() as tape:
            first = ops.mean(ops.softplus(-self.judge(real)) + ops.softplus(self.judge(self.maker(noise))))
        self.second.apply(tape.gradient(first, self.judge.trainable_weights), self.judge.trainable_weights)
        with tf.GradientTape() as tape:
            second = ops.mean(ops.softplus(-self.judge(self.maker(noise))))
        self.optimizer.apply(
            tape.gradient(second, self.maker.trainable_weights), self.maker.trainable_weights
        )
        self.tracker.update_state(first)
        return {"judge": self.tracker.result(), "maker": second}


class Largest(keras.metrics.Metric):
    def __init__(self):
        super().__init__(name="largest")
        self.value = self.add_variable((), "zeros")

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.value.assign(ops.maximum(self.value, ops.max(y_pred)))

    def result(self):
        return self.value


class Positions(layers.Layer):
    def __init__(self, width):
        super().__init__()
        self.table = layers.Embedding(6, width)

    def call(self, x):
        return x + self.table(ops.arange(ops.shape(x)[1]))

    def compute_mask(self, inputs, mask=None):
        return mask


def bert():
    tokens = keras.Input((6,), dtype="int32")
    x = Positions(8)(layers.Embedding(12, 8, mask_zero=True)(tokens))
    x = layers.Dropout(0.1)(layers.LayerNormalization()(x))
    for _ in range(2):
        x = layers.LayerNormalization()(x + layers.MultiHeadAttention(2, 4, dropout=0.1)(x, x))
        x = layers.LayerNormalization()(x + layers.Dropout(0.1)(layers.Dense(8)(layers.Dense(16, "gelu")(x))))
    return keras.Model(tokens, layers.Dense(1, "sigmoid")(x[:, 0]))


def attention():
    x = keras.Input((5, 4))
    attended = layers.MultiHeadAttention(2, 4, dropout=0.2)(x, x, use_causal_mask=True)
    return keras.Model(x, layers.Dense(1, "sigmoid")(layers.GlobalAveragePooling1D()(attended)))


def augmented():
    return keras.Sequential([
        keras.Input((8, 8, 3)), layers.RandomFlip(), layers.RandomBrightness(0.1, (0, 1)), layers.RandomGrayscale(),
        layers.RandomContrast(0.2, (0, 1)), layers.Conv2D(4, 3), layers.BatchNormalization(), layers.ReLU(),
        layers.MaxPooling2D(), layers.Flatten(), layers.Dense(1, "sigmoid"),
    ])  # fmt: skip


def ranker():
    table = tfdist_ext.layers.ShardedEmbedding(12, 4, combiner="mean", mask_zero=True)
    return keras.Sequential([keras.Input((6,), dtype="int32"), table, layers.Dense(1, "sigmoid")])


def lstm():
    return keras.Sequential([keras.Input((5, 4)), layers.LSTM(4, dropout=0.2), layers.Dense(1, "sigmoid")])


def tagger():
    embedding = layers.Embedding(12, 4, mask_zero=True)
    return keras.Sequential([keras.Input((6,), dtype="int32"), embedding, layers.Dense(12, "softmax")])


def two_outputs():
    x = keras.Input((4,))
    return keras.Model(x, {"a": layers.Dense(1, name="a")(x), "b": layers.Dense(4, name="b")(x)})


def dice(y, predicted):
    return 1 - 2 * tf.reduce_sum(y * predicted) / (tf.reduce_sum(y) + tf.reduce_sum(predicted) + 1)


def per_class_error(y, predicted):
    return tf.reduce_mean(tf.abs(y - predicted), 0)


def stock_metrics():
    kinds = keras.metrics
    f1 = kinds.F1Score(threshold=0.5, average="micro")
    return {
        "metrics": ["mae", kinds.Precision(name="precision"), kinds.AUC(name="auc"), f1, kinds.R2Score()],
        "weighted_metrics": ["accuracy", kinds.RootMeanSquaredError(), kinds.BinaryIoU(name="iou")],
    }


CASES = {
    "plain": Case(),
    "metrics": Case(data=(ROWS, LABELS, WEIGHTS), options=stock_metrics),
    "hand_mean": Case(dense(kind=HandMean), is_padded=False),
    "own_step": Case(dense(kind=OwnStep), is_padded=False),
    "dice": Case(loss=dice, options=lambda: {"metrics": [dice]}, is_padded=False),
    "clipping": Case(optimizer=sgd(global_clipnorm=0.05)),
    "accumulation": Case(optimizer=sgd(gradient_accumulation_steps=3)),
    "average": Case(optimizer=lambda: keras.optimizers.AdamW(0.01, use_ema=True, ema_overwrite_frequency=3)),
    "dropout": Case(dense(lambda: layers.Dropout(0.5))),
    "noise": Case(dense(lambda: layers.GaussianNoise(0.5)), is_padded=False),
    "batch_norm": Case(dense(layers.BatchNormalization)),
    "executions": Case(dense(layers.BatchNormalization), options=lambda: {"steps_per_execution": 3}),
    "own_executions": Case(dense(kind=OwnStep), options=lambda: {"steps_per_execution": 5}, is_padded=False),
    "summed_loss": Case(
        dense(lambda: layers.Dense(4, kernel_regularizer="l2")), loss=keras.losses.MeanSquaredError("sum")
    ),
    "weighted_mean": Case(
        data=(ROWS, LABELS, WEIGHTS), loss=keras.losses.MeanSquaredError("mean_with_sample_weight")
    ),
    "own_loss": Case(loss=lambda y, predicted: ops.mean(ops.abs(y - predicted) ** 3, -1)),
    "activity": Case(dense(lambda: layers.ActivityRegularization(l2=0.1)), is_padded=False),
    # In a graph, the weight of a batch in the log of one output depends on how often Keras has traced the step.
    "two_outputs": Case(
        two_outputs, (ROWS, {"a": LABELS, "b": ROWS}), loss={"a": "mse", "b": "mae"}, is_reference_eager=True
    ),
    "masked_tokens": Case(
        tagger, (TOKENS, TOKENS), adam, "sparse_categorical_crossentropy", lambda: {"metrics": ["accuracy"]}
    ),
    "dense_tokens": Case(tagger, (TOKENS, TOKENS), loss="sparse_categorical_crossentropy"),
    **{
        f"tokens_{name}": Case(tagger, (TOKENS, TOKENS), optimizer, "sparse_categorical_crossentropy")
        for name, optimizer in {
            "rmsprop": lambda: keras.optimizers.RMSprop(0.01, epsilon=1e-3),
            "adagrad": keras.optimizers.Adagrad,
            "adadelta": lambda: keras.optimizers.Adadelta(1.0),
            "adafactor": keras.optimizers.Adafactor,
            "nadam": lambda: keras.optimizers.Nadam(0.01, epsilon=1e-3),
            "lamb": lambda: keras.optimizers.Lamb(0.01, epsilon=1e-3),
            "adamw": lambda: keras.optimizers.AdamW(0.01, epsilon=1e-3, global_clipnorm=0.01),
            "clipped_sgd": sgd(clipnorm=0.01),
            "clipped_norm": lambda: keras.optimizers.Adam(0.01, epsilon=1e-3, clipnorm=0.01),
            "clipped_values": lambda: keras.optimizers.RMSprop(0.01, epsilon=1e-3, clipvalue=0.001),
        }.items()
    },
    "unreduced": Case(loss=keras.losses.MeanSquaredError(None), is_padded=False),
    "per_class_metric": Case(
        lambda: keras.Sequential([keras.Input((4,)), layers.Dense(10)]),
        (ROWS, IMAGES.reshape(SIZE, -1)[:, :10]),
        options=lambda: {"metrics": [per_class_error]},
        is_padded=False,
    ),
    "normalization": Case(dense(lambda: layers.Normalization(mean=1.0, variance=2.0))),
    "contrastive": Case(dense(kind=Contrastive), is_padded=False),
    "centered": Case(dense(Centered), is_padded=False),
    "coupled": Case(dense(Sorted), is_padded=False),
    "state": Case(dense(Counting), is_padded=False),
    "own_metric": Case(options=lambda: {"metrics": [Largest()]}, is_padded=False),
    "spectral_norm": Case(dense(lambda: layers.SpectralNormalization(layers.Dense(4)))),
    "adversarial": Case(Adversarial, optimizer=adam, is_padded=False),
    "augmentation": Case(augmented, (IMAGES, LABELS)),
    "row_wise": Case(
        ranker, (TOKENS, LABELS), lambda: tfdist_ext.optimizers.RowWiseAdagrad(0.1), is_reference_eager=True
    ),
    "pooled": Case(ranker, (TOKENS, LABELS), adam, is_reference_eager=True),
    "bfloat16": Case(dense(layers.BatchNormalization), policy="mixed_bfloat16"),
    "float16": Case(policy="mixed_float16"),
    "doubles": Case(
        dense(lambda: layers.Lambda(ops.sin)), (ROWS.astype("float64"), LABELS.astype("float64"))
    ),
    "attention": Case(attention, (SEQUENCES, LABELS)),
    "lstm": Case(lstm, (SEQUENCES, LABELS)),
    "vae": Case(dense(Sampling), is_padded=False),
    "bert": Case(bert, (TOKENS, LABELS), adam, "binary_crossentropy"),
}


def strategy_on(cores, **options):
    return tfdist_ext.TPUStrategy(emulator.resolver(cores), **options)


def results(case, strategy=None):
    """Returns by name the logs of each step and epoch, the variables, an evaluation and predictions."""
    model, found = case.build(strategy), {}
    steps = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda _, logs: found.update(
            {f"step {len(found)} {k}": v for k, v in logs.items()}
        )
    )
    before = len(emulator.compilations)
    found |= model.fit(case.dataset(), epochs=2, verbose=0, callbacks=[steps], shuffle=False).history
    compilations = len(emulator.compilations) - before
    found |= {f"test {k}": v for k, v in model.evaluate(case.dataset(), verbose=0, return_dict=True).items()}
    found |= enumerate(keras.tree.flatten(model.predict(case.data[0], batch_size=BATCH, verbose=0)))
    found |= {f"variable {i}": v for i, v in enumerate([*model.variables, model.optimizer.iterations])}
    return {name: np.asarray(value, "float64") for name, value in found.items()}, compilations
