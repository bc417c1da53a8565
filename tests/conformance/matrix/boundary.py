"""Programs at the boundary of the analysis: effects, random draws, branches, static sizes and mixed examples."""

import keras
import numpy as np
import tensorflow as tf

from tests.conformance.matrix import analyzed
from tests.synchronous.mirrored import programs_of_a_kind as custom


def full_batches(arrays, batch_size):
    return tf.data.Dataset.from_tensor_slices(arrays).batch(batch_size, drop_remainder=True)


def network(*middle, loss="mse"):
    model = keras.Sequential(
        [keras.Input((3,)), keras.layers.Dense(4, "tanh"), *middle, keras.layers.Dense(1)]
    )
    model.compile(keras.optimizers.SGD(0.05), loss)
    return model


# Compiled losses that use more than their arguments.


class Autoencoder(keras.Model):
    """Keeps its code, and with `centers` communicates between that and the loss."""

    def __init__(self, centers=False):
        super().__init__()
        self.encoder, self.decoder, self.centers = (
            keras.layers.Dense(4, "tanh"),
            keras.layers.Dense(1),
            centers,
        )

    def call(self, x):
        self.code = self.encoder(x)
        return self.decoder(self.code - 0.5 * tf.reduce_mean(self.code, 0) if self.centers else self.code)


def reads_the_model(centers=False):
    model = Autoencoder(centers)
    model(np.ones((1, 3)))
    model.compile(
        keras.optimizers.SGD(0.01), lambda y, p: tf.reduce_sum((y - p) ** 2) + tf.reduce_sum(model.code**2)
    )
    return model


def counts_classes(create=lambda: keras.Variable([1.0, 1.0], trainable=False)):
    counts = create()

    def balanced(y, p):
        classes = tf.one_hot(tf.cast(y[:, 0] > 0, tf.int32), 2, dtype=p.dtype)
        counts.assign_add(tf.reduce_sum(classes, 0))
        return tf.square(y - p)[:, 0] * tf.reduce_sum(classes / counts, 1)

    model = network(loss=balanced)
    vars(model)["counts"] = counts
    return model


def counts_in_tf_variable(aggregation):
    return counts_classes(lambda: tf.Variable([1.0, 1.0], False, dtype=tf.float64, aggregation=aggregation))


def static_negatives():
    def loss(y, p):
        return keras.losses.categorical_crossentropy(
            np.eye(p.shape[0]), p @ tf.transpose(y), from_logits=True
        )

    return network(loss=loss)


# Layers.


class CentersIfStatic(keras.layers.Layer):
    def call(self, x):
        return x if x.shape[0] is None else x - 0.5 * tf.reduce_mean(x, 0)


def attention_over_examples():
    x = keras.Input((3,))
    hidden = keras.layers.Dense(4, "tanh")(x)
    model = keras.Model(x, keras.layers.Dense(1)(keras.layers.Attention()([hidden, hidden])))
    model.compile(keras.optimizers.SGD(0.05), "mse")
    return model


def softmax_over_examples():
    x = keras.Input((3,))
    scores = keras.layers.Reshape(())(keras.layers.Dense(1)(x))
    model = keras.Model(x, keras.layers.Reshape((1,))(keras.layers.Softmax()(scores)))
    model.compile(keras.optimizers.SGD(0.05), "mse")
    return model


class CountsInALoop(keras.layers.Layer):
    def __init__(self, bound=None):
        super().__init__()
        self.bound = bound

    def build(self, shape):
        self.total = self.add_weight((), "zeros", trainable=False)
        self.dropout = keras.layers.Dropout(0.2)

    def call(self, x, training=False):
        def body(index, x):
            self.total.assign_add(tf.reduce_sum(x))
            return index + 1, self.dropout(tf.tanh(x), training=training)

        return tf.while_loop(lambda index, _: index < 2, body, (0, x), maximum_iterations=self.bound)[1]

    def compute_output_shape(self, shape):
        return shape


# Losses of a step.


class Step(analyzed.Step):
    def __init__(
        self, loss_of=custom.STEP_LOSSES["mean"], update=lambda m, gradients_of, x: m.train(gradients_of())
    ):
        super().__init__(loss_of, update)
        self.seeds = keras.random.SeedGenerator(3)
        self.sums = [self.add_weight(variable.shape, "zeros", trainable=False) for variable in self.trained]
        self.build((None, 3))


def with_seeds(loss):
    model = Step(loss)
    model.compile(keras.optimizers.SGD(0.02))
    return model


def along(directions):
    """The squared mean along orthogonal directions, which is the same for all of them."""
    return lambda m, x, y: tf.reduce_sum(
        tf.reduce_mean((m(x) * x + y) @ tf.linalg.qr(directions(m))[0], 0) ** 2
    )


def mixup(model, x, y):
    weight = keras.random.beta((), 2.0, 2.0, dtype="float64", seed=model.seeds)
    order = keras.random.shuffle(tf.range(tf.shape(x)[0]), seed=model.seeds)
    x, y = (weight * value + (1 - weight) * tf.gather(value, order) for value in (x, y))
    return tf.reduce_mean(analyzed.errors(model, x, y))


def shuffled_examples(model, x, y):
    order = tf.random.shuffle(tf.range(tf.shape(x)[0]))
    return tf.reduce_mean(analyzed.errors(model, tf.gather(x, order), tf.gather(y, order)))


def size(x):
    return tf.cast(tf.shape(x)[0], x.dtype)


def input_gradient(model, x, y):
    with tf.GradientTape() as tape:
        tape.watch(x)
        loss = tf.reduce_mean(analyzed.errors(model, x, y))
    return tf.reduce_mean(analyzed.errors(model, x + tf.tanh(tape.gradient(loss, x)), y))


def gradient_of_a_scale(model, x, y):
    scale = tf.ones((), x.dtype)
    with tf.GradientTape() as tape:
        tape.watch(scale)
        risk = tf.reduce_mean(tf.square(y - scale * model(x)))
    return risk + 0.1 * tf.square(tape.gradient(risk, scale))


def penalty_after_mixing(model, x, y):
    with tf.GradientTape() as tape:
        tape.watch(x)
        score = tf.reduce_sum(tf.tanh(model(x) * tf.roll(model(x), 1, 0)))
    return tf.reduce_mean(tf.square(tape.gradient(score, x) - y))


def by_class(model, x, y):
    classes = tf.cast(y[:, 0] > 0, tf.int32)
    return tf.reduce_sum(tf.tanh(tf.math.unsorted_segment_sum(analyzed.errors(model, x, y), classes, 2)))


ONE_EXCHANGE = {
    "seeded directions": along(lambda m: keras.random.normal((3, 3), dtype="float64", seed=m.seeds)),
    "one seeded scale": lambda m, x, y: (
        keras.random.uniform((), dtype="float64", seed=m.seeds) * tf.reduce_mean(analyzed.errors(m, x, y))
    ),
    "Gram matrix": lambda m, x, y: tf.reduce_sum(tf.tanh(tf.matmul(m(x) - y, x, transpose_a=True))),
    "einsum": lambda m, x, y: tf.reduce_sum(tf.tanh(tf.einsum("bi,bj->ij", m(x) - y, x))),
    "l2_loss": lambda m, x, y: tf.sqrt(1 + tf.nn.l2_loss(m(x) - y)),
    "segment sum": by_class,
    "size plus one": lambda m, x, y: tf.reduce_sum(analyzed.errors(m, x, y)) / (size(x) + 1),
    "integer size minus one": lambda m, x, y: (
        tf.reduce_sum(analyzed.errors(m, x, y)) / tf.maximum(tf.cast(tf.shape(x)[0] - 1, x.dtype), 1)
    ),
    "gradient of the input": input_gradient,
    "gradient of a scale": gradient_of_a_scale,
}
ON_WORKERS_ONLY = {
    "stateful directions": along(lambda m: tf.random.normal((3, 3), dtype=tf.float64)),
    "mixup": mixup,
    "shuffled examples": shuffled_examples,
    "penalty after mixing": penalty_after_mixing,
}


def second_dataset():
    others = iter(tf.data.Dataset.range(100).map(lambda index: tf.cast(index, tf.float64) / 10))
    return analyzed.step(lambda m, x, y: tf.reduce_mean(analyzed.errors(m, x, y + next(others))))


# Updates of a step; see `analyzed.Step`.


def accumulation(model, gradients_of, x):
    for total, gradient in zip(model.sums, gradients_of(), strict=True):
        total.assign_add(gradient)
    model.state.assign_add(tf.ones(3, x.dtype))

    def flush():
        model.train([tf.identity(total) for total in model.sums])
        for total in model.sums:
            total.assign(tf.zeros_like(total))

    tf.cond(model.state[0] % 2 == 1, flush, lambda: None)


def skips_some_gradients(model, gradients_of, x):
    gradients = gradients_of()
    is_chosen = tf.sin(100 * tf.linalg.global_norm(gradients)) > 0

    def count():
        model.state.assign_add(tf.ones(3, x.dtype))

    tf.cond(is_chosen, lambda: model.train(gradients), count)


def alternates(model, gradients_of, x):
    model.train(gradients_of())

    def again():
        model.train(gradients_of_mean(model, x))

    tf.cond(model.optimizer.iterations % 3 == 1, again, lambda: None)
    return {"norm": tf.norm(model.keys.weights[0])}


def gradients_of_mean(model, x):
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean(tf.square(model(x)))
    return tape.gradient(loss, model.trained)


def queue(model, gradients_of, x):
    model.train(gradients_of())
    model.state.assign(tf.concat([x[:, 0], model.state], 0)[:3])


def with_update(update):
    model = Step(update=update)
    model.compile(keras.optimizers.Adam(0.02))
    model.optimizer.build(model.trained)
    return model


IN_BRANCHES = {
    "accumulation": accumulation,
    "skipped steps": skips_some_gradients,
    "alternating": alternates,
}


def eager_switch():
    """Trains a mean at first, and a ratio once `phase` has changed."""
    losses = custom.STEP_LOSSES
    model = custom.by_hand(lambda m, x, y: losses[m.phase](m, x, y), run_eagerly=True)
    model.phase = "mean"
    return model


def fit_in_phases(model, case, batch_size):
    switch = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: setattr(model, "phase", "ratio of sums"))
    data = case.batches(case.data(), batch_size)
    return model.fit(data, epochs=2, verbose=0, shuffle=False, callbacks=[switch]).history, {}


class Switched(keras.losses.Loss):
    power = 1

    def call(self, y, p):
        errors = tf.square(y - p)[:, 0]
        return errors if self.power == 1 else tf.reduce_mean(errors) ** self.power


def fit_with_changed_loss(model, case, batch_size):
    data = case.batches(case.data(), batch_size)
    model.fit(data, verbose=0, shuffle=False)
    model.loss.power = 0.5
    model.compile(model.optimizer, model.loss)
    return model.fit(data, verbose=0, shuffle=False).history, {}


def predict_unevenly(model, case, batch_size):
    """The last batch gives one worker a new shape, but not the other."""
    history = model.fit(case.batches(case.data(), batch_size), verbose=0, shuffle=False).history
    return history, {"predicted": model.predict(case.data()[0][:7], batch_size=4, verbose=0)}


def summed_and_ratio():
    x = keras.Input((3,))
    model = keras.Model(x, [keras.layers.Dense(1, name=name)(x) for name in ("summed", "ratio")])
    losses = [keras.losses.MeanSquaredError(reduction="sum"), custom.root_of_mean]
    model.compile(keras.optimizers.SGD(0.02), losses)
    return model
