"""Physics-informed and multi-task learning, and steps that modify their gradients."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops

from tests.conformance.models.representations import Tracked
from tests.conformance.papers.inputs import FEATURES, compiled, mlp


class PINN(Tracked):
    def __init__(self):
        super().__init__()
        self.network = mlp(1, inputs=1)

    def objective(self, x):
        with tf.GradientTape() as outer:
            outer.watch(x)
            with tf.GradientTape() as inner:
                inner.watch(x)
                u = self.network(x)
            slope = inner.gradient(u, x)
        residual = outer.gradient(slope, x) + tf.sin(np.pi * x)
        boundary = self.network(tf.constant([[0.0], [1.0]], x.dtype))
        return tf.reduce_mean(tf.square(residual)) + tf.reduce_mean(tf.square(boundary))


def pinn(inputs):
    """A physics-informed network for Poisson's equation, with constant boundary points."""
    return compiled(PINN()), inputs.uniform(1)


class TwoTasks(keras.Model):
    """Two regression heads on a shared layer."""

    def __init__(self):
        super().__init__()
        x = keras.Input((FEATURES,))
        self.shared = layers.Dense(4, "tanh")
        hidden = self.shared(x)
        self.network = keras.Model(x, [layers.Dense(1)(hidden), layers.Dense(1)(hidden)])
        self.tracker = keras.metrics.Mean(name="task_loss")

    def call(self, x):
        return self.network(x)

    def task_losses(self, targets, predictions):
        return [
            ops.mean(ops.square(y - prediction)) for y, prediction in zip(targets, predictions, strict=True)
        ]

    def test_step(self, data):
        x, y = data
        return {"task_loss": self.tracker(sum(self.task_losses(y, self(x))))}


def two_tasks(model, inputs):
    return compiled(model), (inputs.features(), (inputs.normal(1), 2 * inputs.normal(1)))


class UncertaintyWeighting(TwoTasks):
    def __init__(self):
        super().__init__()
        self.log_variances = self.add_weight(shape=(2,), initializer="zeros")

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        losses = ops.stack(self.task_losses(y, y_pred))
        return ops.sum(ops.exp(-self.log_variances) * losses + self.log_variances)


def uncertainty_weighting(inputs):
    """Task weights from learned homoscedastic uncertainty."""
    return two_tasks(UncertaintyWeighting(), inputs)


class GradNorm(TwoTasks):
    def __init__(self):
        super().__init__()
        self.task_weights = self.add_weight(shape=(2,), initializer="ones", trainable=False)
        self.first_losses = self.add_weight(shape=(2,), initializer="ones", trainable=False)

    def train_step(self, data):
        x, y = data
        with tf.GradientTape(persistent=True) as tape:
            losses = self.task_losses(y, self(x))
            total = tf.reduce_sum(self.task_weights * tf.stack(losses))
        norms = tf.stack([tf.norm(tape.gradient(loss, self.shared.kernel)) for loss in losses])
        self.first_losses.assign(
            tf.where(self.optimizer.iterations == 0, tf.stack(losses), self.first_losses)
        )
        rates, weighted = tf.stack(losses) / self.first_losses, self.task_weights * norms
        targets = tf.reduce_mean(weighted) * (rates / tf.reduce_mean(rates)) ** 0.5
        self.optimizer.apply(tape.gradient(total, self.trainable_weights), self.trainable_weights)
        weights = self.task_weights - 0.05 * tf.sign(weighted - targets) * norms
        self.task_weights.assign(2 * weights / tf.reduce_sum(weights))
        return {"task_loss": self.tracker(total)}


def gradnorm(inputs):
    """GradNorm: task weights that balance the gradient norms of a shared layer."""
    return two_tasks(GradNorm(), inputs)


class PCGrad(TwoTasks):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape(persistent=True) as tape:
            losses = self.task_losses(y, self(x))
        weights, gradients, zero = self.trainable_weights, [], tf.UnconnectedGradients.ZERO
        variables = [weight.value for weight in weights]
        first, second = (tape.gradient(loss, variables, unconnected_gradients=zero) for loss in losses)
        for a, b in zip(first, second, strict=True):
            conflict = tf.minimum(tf.reduce_sum(a * b), 0)
            projections = b / (tf.reduce_sum(b * b) + 1e-12) + a / (tf.reduce_sum(a * a) + 1e-12)
            gradients.append(a + b - conflict * projections)
        self.optimizer.apply(gradients, weights)
        return {"task_loss": self.tracker(sum(losses))}


def pcgrad(inputs):
    """PCGrad: conflicting task gradients are projected onto each other's normal planes."""
    return two_tasks(PCGrad(), inputs)


class Regressor(keras.Model):
    """Evaluates with the built-in step."""

    def __init__(self):
        super().__init__()
        self.network, self.tracker = mlp(1), keras.metrics.Mean(name="training_loss")

    def call(self, x):
        return self.network(x)

    def loss_and_gradients(self, x, y):
        with tf.GradientTape() as tape:
            loss = self.compute_loss(x, y, self(x, training=True))
        return loss, tape.gradient(loss, self.trainable_weights)


def regression(model, inputs):
    compiled(model, "mse").optimizer.build(model.trainable_weights)
    return model, (inputs.features(), inputs.normal(1))


class DPSGD(Regressor):
    def __init__(self):
        super().__init__()
        self.seed_generator = keras.random.SeedGenerator(9)

    def train_step(self, data):
        def clipped_gradients(example):
            loss, gradients = self.loss_and_gradients(example[0][None], example[1][None])
            return loss, tf.clip_by_global_norm(gradients, 1.0)[0]

        losses, clipped = tf.vectorized_map(clipped_gradients, data)
        batch_size = tf.cast(tf.shape(losses)[0], losses.dtype)
        noises = [
            keras.random.normal(w.shape, stddev=0.1, seed=self.seed_generator) for w in self.trainable_weights
        ]
        gradients = [
            (tf.reduce_sum(g, 0) + noise) / batch_size for g, noise in zip(clipped, noises, strict=True)
        ]
        self.optimizer.apply(gradients, self.trainable_weights)
        return {"training_loss": self.tracker(losses)}


def dp_sgd(inputs):
    """DP-SGD: per-example clipping in `tf.vectorized_map`, and one noise draw for the batch."""
    return regression(DPSGD(), inputs)


class EWC(Regressor):
    def __init__(self):
        super().__init__()
        self.anchors = [tf.constant(0.5 * weight) for weight in self.network.get_weights()]
        self.fisher = [
            self.add_weight(shape=weight.shape, initializer="ones", trainable=False)
            for weight in self.network.weights
        ]

    def train_step(self, data):
        loss, task_gradients = self.loss_and_gradients(*data)
        with tf.GradientTape() as tape:
            terms = zip(self.fisher, self.trainable_weights, self.anchors, strict=True)
            penalty = 0.1 * sum(
                ops.sum(fisher * ops.square(weight - anchor)) for fisher, weight, anchor in terms
            )
        pairs = zip(task_gradients, tape.gradient(penalty, self.trainable_weights), strict=True)
        self.optimizer.apply([a + b for a, b in pairs], self.trainable_weights)
        for fisher, gradient in zip(self.fisher, task_gradients, strict=True):
            fisher.assign(0.8 * fisher + 0.2 * ops.square(gradient))
        return {"training_loss": self.tracker(loss + penalty)}


def ewc(inputs):
    """Online elastic weight consolidation, with a running average of squared gradients."""
    return regression(EWC(), inputs)


class Accumulating(Regressor):
    def __init__(self):
        super().__init__()
        self.pending = tf.Variable(0, trainable=False)
        self.sums = [
            self.add_weight(shape=weight.shape, initializer="zeros", trainable=False)
            for weight in self.network.weights
        ]

    def flush(self):
        self.optimizer.apply([total / 2 for total in self.sums], self.trainable_weights)
        self.pending.assign(0)
        for total in self.sums:
            total.assign(tf.zeros_like(total))

    def train_step(self, data):
        loss, gradients = self.loss_and_gradients(*data)
        self.pending.assign_add(1)
        for total, gradient in zip(self.sums, gradients, strict=True):
            total.assign_add(gradient)
        tf.cond(tf.equal(self.pending, 2), self.flush, lambda: None)
        return {"training_loss": self.tracker(loss)}


def accumulation(inputs):
    """Gradient accumulation by hand, with the update in `tf.cond`."""
    return regression(Accumulating(), inputs)


class Skipping(Regressor):
    def __init__(self):
        super().__init__()
        self.skipped = self.add_weight(shape=(), initializer="zeros", trainable=False)

    def train_step(self, data):
        loss, gradients = self.loss_and_gradients(*data)

        def update():
            self.optimizer.apply(gradients, self.trainable_weights)
            self.tracker.update_state(loss)

        def skip():
            self.skipped.assign_add(1.0)

        ops.cond(ops.all([ops.all(ops.isfinite(gradient)) for gradient in gradients]), update, skip)
        return {"training_loss": self.tracker.result()}

    def test_step(self, data):
        x, y = data
        errors = tf.square(y - self(x))
        return {"training_loss": self.tracker(tf.boolean_mask(errors, tf.math.is_finite(errors)))}


def skip_non_finite(inputs):
    """Steps with non-finite gradients are skipped; one target of the second batch is missing."""
    model, (x, y) = regression(Skipping(), inputs)
    y[13] = np.nan
    return model, (x, y)


@tf.function
def flood(loss, level):
    if loss < level:
        loss = 2 * level - loss
    return loss


class Flooding(Regressor):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = flood(tf.reduce_mean(tf.square(y - self(x, training=True))), level=2.6)
        self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        return {"training_loss": self.tracker(loss)}


def flooding(inputs):
    """Flooding: gradient ascent below a loss level, as an AutoGraph `if` on the loss."""
    return regression(Flooding(), inputs)
