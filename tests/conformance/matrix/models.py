"""Models and data of the equivalence matrix."""

import keras
import numpy as np
import tensorflow as tf

from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored import programs_of_a_kind as custom


def sgd():
    return keras.optimizers.SGD(0.1, momentum=0.5)


def dense_model(optimizer, loss="mse", metrics=("mae",), **compile_arguments):
    model = keras.Sequential(
        [keras.Input((3,)), keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)]
    )
    model.compile(optimizer(), loss, metrics=list(metrics), **compile_arguments)
    return model


OPTIMIZERS = {
    "adamw": lambda: keras.optimizers.AdamW(0.01, weight_decay=0.1),
    "clipnorm": lambda: keras.optimizers.SGD(0.5, clipnorm=0.05),
    "global_clipnorm": lambda: keras.optimizers.SGD(0.5, global_clipnorm=0.05),
    "clipvalue": lambda: keras.optimizers.SGD(0.5, clipvalue=0.02),
    "ema": lambda: keras.optimizers.SGD(0.1, use_ema=True, ema_momentum=0.8, ema_overwrite_frequency=3),
    "accumulation": lambda: keras.optimizers.Adam(0.01, gradient_accumulation_steps=2),
    "schedule": lambda: keras.optimizers.SGD(keras.optimizers.schedules.CosineDecay(0.2, 10)),
    "loss_scale": lambda: keras.optimizers.LossScaleOptimizer(
        keras.optimizers.Adam(0.01), initial_scale=1024.0
    ),
    "weight_decay": lambda: keras.optimizers.SGD(0.1, weight_decay=0.01),
}


LOSSES = {
    "sum": lambda: keras.losses.MeanSquaredError(reduction="sum"),
    "mean_with_sample_weight": lambda: keras.losses.MeanSquaredError(reduction="mean_with_sample_weight"),
    "mean": lambda: keras.losses.Huber(reduction="mean"),
    "function": lambda: lambda y, p: keras.ops.mean(keras.ops.abs(y - p), axis=-1),
}


def average_loss(targets, outputs, size=4):
    return tf.nn.compute_average_loss(tf.square(targets - outputs)[:, 0], global_batch_size=size)


AVERAGE_LOSSES = {
    "global size": average_loss,
    "inferred size": lambda y, p: average_loss(y, p, None),
    "under a root": lambda y, p: tf.sqrt(average_loss(y, p)),
}


def with_reduction(loss):
    return dense_model(lambda: keras.optimizers.SGD(0.02), loss(), weighted_metrics=["mse"])


def classifier(classes=3, **loss_arguments):
    model = keras.Sequential(
        [keras.Input((3,)), keras.layers.Dense(classes, "softmax", kernel_regularizer="l2")]
    )
    loss = keras.losses.SparseCategoricalCrossentropy(**loss_arguments)
    model.compile(keras.optimizers.Adam(0.05), loss, metrics=["accuracy"])
    return model


def around(layer):
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(4), layer(), keras.layers.Dense(1)])
    model.compile(sgd(), "mse")
    return model


def with_batch_wide_metrics(loss):
    def mean_error(targets, outputs):
        return keras.ops.mean(keras.ops.abs(targets - outputs))

    metrics = [custom.root_of_mean, custom.sum_over_batch_size, custom.in_batch_negatives, keras.losses.dice]
    return custom.compiled(loss, metrics=[*metrics, mean_error, "mae"])


def normalized(policy):
    keras.mixed_precision.set_global_policy(policy)
    layers = [keras.layers.Dense(4, "tanh"), keras.layers.BatchNormalization(synchronized=True, epsilon=1.0)]
    model = keras.Sequential([keras.Input((3,)), *layers, keras.layers.Dense(1, dtype="float32")])
    # The default loss scale overflows at a step that depends on the division of the batch.
    optimizer = keras.optimizers.SGD(0.1)
    if policy == "mixed_float16":
        optimizer = keras.optimizers.LossScaleOptimizer(optimizer, initial_scale=128.0)
    model.compile(optimizer, "mse")
    return model


def in_executions(build):
    model = build()
    model.steps_per_execution = 3
    return model


def mixed_precision():
    keras.mixed_precision.set_global_policy("mixed_float16")
    model = keras.Sequential(
        [keras.Input((3,)), keras.layers.Dense(8, activation="tanh"), keras.layers.Dense(1, dtype="float32")]
    )
    model.compile(keras.optimizers.SGD(0.1), "mse")
    assert isinstance(model.optimizer, keras.optimizers.LossScaleOptimizer)
    return model


class WithLoss(keras.layers.Layer):
    def call(self, x):
        self.add_loss(0.1 * keras.ops.mean(keras.ops.square(x)))
        return x


def regularized():
    model = keras.Sequential(
        [
            keras.Input((3,)),
            keras.layers.Dense(4, kernel_regularizer="l2", bias_regularizer="l1"),
            WithLoss(),
            keras.layers.Dense(1, kernel_constraint=keras.constraints.MaxNorm(0.3)),
        ]
    )
    model.compile(sgd(), "mse")
    return model


def with_stateful_metrics():
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1, activation="sigmoid")])
    model.compile(
        sgd(),
        "binary_crossentropy",
        metrics=[
            "accuracy",
            keras.metrics.AUC(name="auc"),
            keras.metrics.Precision(name="precision"),
            keras.metrics.F1Score(threshold=0.5, name="f1"),
            keras.metrics.R2Score(name="r2"),
        ],
    )
    return model


def several_outputs():
    inputs = {"a": keras.Input((3,), name="a"), "b": keras.Input((2,), name="b")}
    joined = keras.layers.Concatenate()([inputs["a"], inputs["b"]])
    outputs = {
        "value": keras.layers.Dense(1, name="value")(joined),
        "kind": keras.layers.Dense(3, activation="softmax", name="kind")(joined),
    }
    model = keras.Model(inputs, outputs)
    model.compile(
        sgd(),
        loss={"value": "mse", "kind": "sparse_categorical_crossentropy"},
        loss_weights={"value": 0.3, "kind": 1.7},
        metrics={"kind": ["accuracy"], "value": ["mae"]},
    )
    return model


def several_outputs_data():
    # Keras 3.16 counts any partial batch as one example in the logged loss of an output, so this one has one.
    x, y = oracle.regression_data(rows=9)
    return {"a": x, "b": x[:, :2] ** 2}, {"value": y, "kind": np.arange(9) % 3}


class _Masked(keras.layers.Layer):
    """Masks rows whose first number is below the given bound."""

    def __init__(self, bound):
        super().__init__()
        self.bound, self.supports_masking = bound, True

    def call(self, x):
        return x

    def compute_mask(self, x, mask=None):
        return x[:, :, 0] > self.bound


def two_outputs_data():
    generator = np.random.default_rng(3)
    # The last batch of one device has one row: Keras 3.16 gives it the weight of one in the logged loss of an output.
    rows = 9
    x = generator.normal(size=(rows, 5, 3))
    return x, {"one": generator.normal(size=(rows, 5, 1)), "two": generator.uniform(size=(rows, 5, 1))}


def two_outputs(losses, bounds=(None, None)):
    inputs = keras.Input((5, 3))
    outputs = {}
    for name, bound in zip(("one", "two"), bounds, strict=True):
        part = inputs if bound is None else _Masked(bound)(inputs)
        outputs[name] = keras.layers.Dense(1, activation="sigmoid", name=name)(part)
    model = keras.Model(inputs, outputs)
    model.compile(
        keras.optimizers.Adam(0.05),
        dict(zip(("one", "two"), losses(), strict=True)),
        loss_weights={"one": 1.0, "two": 0.3},
    )
    return model


def _mean_with_weight():
    return keras.losses.MeanSquaredError(reduction="mean_with_sample_weight")


def _sum():
    return keras.losses.MeanSquaredError(reduction="sum")


MIXTURES = {
    "a mean and Dice": (lambda: ("mse", keras.losses.Dice()), (None, None)),
    "a mask and a sum": (lambda: ("mse", _sum()), (0.0, None)),
    "two denominators": (lambda: (_mean_with_weight(), _mean_with_weight()), (0.0, -0.5)),
}


def sequence_data(rows=9):
    generator = np.random.default_rng(3)
    tokens = generator.integers(1, 10, size=(rows, 6))
    for row, length in enumerate(generator.integers(1, 7, size=rows)):
        tokens[row, length:] = 0
    return tokens, generator.normal(size=(rows, 6, 1))


def masked_lstm():
    model = keras.Sequential(
        [
            keras.Input((6,), dtype="int32"),
            keras.layers.Embedding(10, 4, mask_zero=True),
            keras.layers.LSTM(3, return_sequences=True),
            keras.layers.Dense(1),
        ]
    )
    model.compile(sgd(), "mse", weighted_metrics=["mae"])
    return model


def with_table(kind):
    # Without a mask, empty replicas skip the model and send no rows.
    model = keras.Sequential([keras.Input((6,), dtype="int32"), kind(10, 4), keras.layers.Dense(1)])
    model.compile(keras.optimizers.Adagrad(0.1), "mse")
    return model


class DividesByTheLargest(keras.layers.Layer):
    """Divides each column by the largest value that it ever had."""

    def __init__(self, first):
        super().__init__()
        self._first = first

    def build(self, shape):
        self.largest = self.add_weight(shape=shape[-1:], initializer=self._first, trainable=False)

    def call(self, x, training=False):
        if training:
            self.largest.assign(keras.ops.maximum(self.largest, keras.ops.max(keras.ops.abs(x), axis=0)))
        return x / self.largest


def with_running_maximum(first):
    layers = [DividesByTheLargest(first), keras.layers.Dense(1)]
    model = keras.Sequential([keras.Input((3,)), *layers])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    return model


class Batches(keras.utils.PyDataset):
    """Dictionary inputs."""

    def __init__(self, arrays, batch_size):
        super().__init__()
        self.x, self.y = arrays
        self.batch_size = batch_size

    def __len__(self):
        return -(-len(self.x) // self.batch_size)

    def __getitem__(self, index):
        rows = slice(index * self.batch_size, (index + 1) * self.batch_size)
        return {"a": self.x[rows], "b": self.x[rows, :1]}, self.y[rows]


def named_inputs():
    inputs = {"a": keras.Input((3,), name="a"), "b": keras.Input((1,), name="b")}
    out = keras.layers.Dense(1)(keras.layers.Concatenate()([inputs["a"], inputs["b"]]))
    model = keras.Model(inputs, out)
    model.compile(keras.optimizers.SGD(0.1), "mse", metrics=["mae"])
    return model


class HandMadeLoss(keras.Model):
    """Computes a mean by hand, without a Keras loss object."""

    def __init__(self):
        super().__init__()
        self.hidden, self.out = keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)
        self.tracker = keras.metrics.Mean(name="loss")

    def call(self, x):
        return self.out(self.hidden(x))

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(y - self(x, training=True)))
        gradients = tape.gradient(loss, self.trainable_variables)
        self.optimizer.apply_gradients(zip(gradients, self.trainable_variables, strict=True))
        self.tracker.update_state(loss)
        return {"loss": self.tracker.result(), "raw": loss}

    def test_step(self, data):
        x, y = data
        self.tracker.update_state(tf.reduce_mean(tf.square(y - self(x, training=False))))
        return {"loss": self.tracker.result()}

    @property
    def metrics(self):
        return [self.tracker]


class ComputeLossInLogs(HandMadeLoss):
    """Returns the loss that compute_loss gave, which carries the replica's weight."""

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            prediction = self(x, training=True)
            loss = self.compute_loss(x, y, prediction)
        gradients = tape.gradient(loss, self.trainable_variables)
        self.optimizer.apply_gradients(zip(gradients, self.trainable_variables, strict=True))
        self.tracker.update_state(loss)
        return {
            "loss": self.tracker.result(),
            "raw": loss,
            "twice": 2.0 * loss,
            "norm": tf.norm(prediction) * 0.0,
        }


class MeanTeacher(HandMadeLoss):
    """Updates an averaged teacher from the student's weights after applying gradients."""

    def __init__(self):
        super().__init__()
        self.teacher = keras.Sequential(
            [keras.Input((3,)), keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)]
        )
        self.teacher.trainable = False

    def train_step(self, data):
        logs = super().train_step(data)
        student = [*self.hidden.weights, *self.out.weights]
        for slow, fast in zip(self.teacher.weights, student, strict=True):
            slow.assign(0.9 * slow + 0.1 * fast)
        return logs


class SummedRetrieval(custom.OwnComputeLoss):
    """In-batch negatives under a Keras loss with `reduction="sum"`."""

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        entropy = keras.losses.CategoricalCrossentropy(from_logits=True, reduction="sum")
        return entropy(tf.eye(tf.shape(y)[0]), tf.matmul(y_pred, y, transpose_b=True))


def built(kind, loss="mse"):
    model = kind()
    model.build((None, 3))
    model.compile(sgd(), loss)
    return model


class Gan(keras.Model):
    """Two optimizers, neither of them the compiled one, stepped one after the other."""

    def __init__(self):
        super().__init__()
        self.generator = keras.Sequential(
            [keras.Input((3,)), keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)]
        )
        self.discriminator = keras.Sequential(
            [keras.Input((1,)), keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)]
        )
        self.generator_loss = keras.metrics.Mean(name="generator_loss")
        self.discriminator_loss = keras.metrics.Mean(name="discriminator_loss")

    def compile(self, generator_optimizer, discriminator_optimizer, loss_fn):
        super().compile()
        self.generator_optimizer = generator_optimizer
        self.discriminator_optimizer = discriminator_optimizer
        self.loss_fn = loss_fn

    @property
    def metrics(self):
        return [self.generator_loss, self.discriminator_loss]

    def train_step(self, data):
        noise, real = data
        fake = self.generator(noise)
        with tf.GradientTape() as tape:
            on_real, on_fake = self.discriminator(real), self.discriminator(fake)
            d_loss = self.loss_fn(tf.ones_like(on_real), on_real) + self.loss_fn(
                tf.zeros_like(on_fake), on_fake
            )
        weights = self.discriminator.trainable_weights
        self.discriminator_optimizer.apply_gradients(
            zip(tape.gradient(d_loss, weights), weights, strict=True)
        )
        with tf.GradientTape() as tape:
            verdict = self.discriminator(self.generator(noise))
            g_loss = self.loss_fn(tf.ones_like(verdict), verdict)
        weights = self.generator.trainable_weights
        self.generator_optimizer.apply_gradients(zip(tape.gradient(g_loss, weights), weights, strict=True))
        self.generator_loss.update_state(g_loss)
        self.discriminator_loss.update_state(d_loss)
        return {"g": self.generator_loss.result(), "d": self.discriminator_loss.result()}


def gan():
    model = Gan()
    loss = keras.losses.BinaryCrossentropy(from_logits=True)
    model.compile(keras.optimizers.Adam(0.01, clipnorm=0.1), keras.optimizers.SGD(0.1), loss)
    return model


class StepOf(keras.Model):
    """A train_step around one loss function of `(model, x, y)`; logs what it is given to log."""

    def __init__(self, loss_of, logs_of):
        super().__init__()
        hidden = keras.layers.Dense(4, activation="tanh", kernel_regularizer=keras.regularizers.L2(0.1))
        self.net = keras.Sequential([keras.Input((3,)), hidden, keras.layers.Dense(1)])
        self.loss_of, self.logs_of = loss_of, logs_of
        self.tracker = keras.metrics.Mean(name="loss")

    def call(self, x):
        return self.net(x)

    @property
    def metrics(self):
        return [self.tracker, self.tracker]  # Twice: some models do.

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = self.loss_of(self, x, y)
        gradients = tape.gradient(loss, self.trainable_variables)
        self.optimizer.apply_gradients(zip(gradients, self.trainable_variables, strict=True))
        return self.logs_of(self, loss, x, y)

    def test_step(self, data):
        return {"zero": tf.zeros((), "float64")}


def plain_log(model, loss, x, y):
    model.tracker.update_state(loss)
    return {"loss": model.tracker.result(), "raw": loss}


def log_with_rows(model, loss, x, y):
    model.tracker.update_state(loss, sample_weight=tf.shape(x)[0])
    return {"loss": model.tracker.result(), "twice": 2.0 * loss, "rows": tf.shape(x)[0]}


MSE = keras.losses.MeanSquaredError


STEP_LOSSES = {
    "mean of reduction none": lambda m, x, y: tf.reduce_mean(MSE(reduction="none")(y, m(x))),
    "keras loss plus the model's losses": lambda m, x, y: MSE()(y, m(x)) + tf.add_n(m.losses),
    "keras loss plus a penalty": lambda m, x, y: MSE()(y, m(x)) + 0.5 * tf.reduce_mean(tf.square(m(x))),
    "sum plus a mean": lambda m, x, y: 0.01 * MSE(reduction="sum")(y, m(x)) + tf.reduce_mean(tf.abs(m(x))),
    "compute_loss": lambda m, x, y: m.compute_loss(x, y, m(x)),
}


# These are scaled for the gradient, so they are not logged.
SCALED_LOSSES = {
    "scale_loss": lambda m, x, y: m.optimizer.scale_loss(MSE()(y, m(x))),
    "compute_average_loss": lambda m, x, y: average_loss(y, m(x)),
    "compute_average_loss and regularizer": lambda m, x, y: (
        average_loss(y, m(x)) + tf.nn.scale_regularization_loss(tf.add_n(m.losses))
    ),
    "sum plus a mean": STEP_LOSSES["sum plus a mean"],
}


def logging_step(loss_of, logs_of=lambda model, loss, x, y: {"zero": tf.zeros((), "float64")}):
    return built(lambda: StepOf(loss_of, logs_of))
