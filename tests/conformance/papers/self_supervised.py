"""Self-supervised and semi-supervised learning."""

import keras
import tensorflow as tf
from keras import ops

from tests.conformance.models.representations import Tracked
from tests.conformance.papers.inputs import CLASSES, compiled, frozen_copy, mlp


def update_average(average, network, decay):
    for old, new in zip(average.weights, network.weights, strict=True):
        old.assign(decay * old + (1 - decay) * new)


class VICReg(Tracked):
    def __init__(self):
        super().__init__()
        self.encoder = mlp(3)

    def regularizer(self, z):
        batch_size = tf.cast(tf.shape(z)[0], z.dtype)
        z = z - tf.reduce_mean(z, axis=0)
        deviation = tf.sqrt(tf.reduce_sum(tf.square(z), axis=0) / (batch_size - 1) + 1e-4)
        covariance = tf.matmul(z, z, transpose_a=True) / (batch_size - 1)
        off_diagonal = covariance - tf.linalg.diag(tf.linalg.diag_part(covariance))
        return tf.reduce_mean(tf.nn.relu(1 - deviation)) + tf.reduce_sum(tf.square(off_diagonal)) / z.shape[1]

    def objective(self, views):
        a, b = self.encoder(views[0]), self.encoder(views[1])
        return tf.reduce_mean(tf.square(a - b)) + self.regularizer(a) + self.regularizer(b)


def vicreg(inputs):
    """VICReg, with unbiased variances and covariances."""
    return compiled(VICReg()), inputs.views()


def sinkhorn(scores):
    q = tf.transpose(tf.exp(scores / 0.5))
    q /= tf.reduce_sum(q)
    num_prototypes, batch_size = tf.cast(tf.shape(q)[0], q.dtype), tf.cast(tf.shape(q)[1], q.dtype)
    for _ in range(3):
        q /= tf.reduce_sum(q, axis=1, keepdims=True) * num_prototypes
        q /= tf.reduce_sum(q, axis=0, keepdims=True) * batch_size
    return tf.stop_gradient(tf.transpose(q * batch_size))


class SwAV(Tracked):
    def __init__(self):
        super().__init__()
        self.encoder = mlp(3)
        self.prototypes = self.add_weight(
            shape=(3, 5), initializer="glorot_uniform", constraint=keras.constraints.UnitNorm()
        )

    def objective(self, views):
        embeddings = tf.math.l2_normalize(self.encoder(tf.concat(views, axis=0)), axis=1)
        a, b = tf.split(embeddings @ self.prototypes, 2)
        swapped = sinkhorn(a) * tf.nn.log_softmax(b / 0.3) + sinkhorn(b) * tf.nn.log_softmax(a / 0.3)
        return -0.5 * tf.reduce_mean(tf.reduce_sum(swapped, axis=1))


def swav(inputs):
    """SwAV: Sinkhorn assignments, with both views in one forward pass."""
    return compiled(SwAV()), inputs.views()


class DINO(keras.Model):
    def __init__(self):
        super().__init__()
        self.student = mlp(4)
        self.teacher = frozen_copy(self.student)
        self.center = self.add_weight(shape=(1, 4), initializer="zeros", trainable=False)
        self.tracker = keras.metrics.Mean(name="loss")

    @property
    def metrics(self):
        return [self.tracker]

    def distill(self, views):
        outputs = [self.teacher(view) for view in views]
        targets = [ops.softmax((output - self.center) / 0.2) for output in outputs]
        predictions = [ops.log_softmax(self.student(view) / 0.5) for view in views]
        loss = -ops.mean(ops.sum(targets[0] * predictions[1] + targets[1] * predictions[0], axis=-1)) / 2
        self.tracker.update_state(loss)
        return loss, ops.concatenate(outputs)

    def train_step(self, views):
        with tf.GradientTape() as tape:
            loss, outputs = self.distill(views)
        weights = self.student.trainable_weights
        self.optimizer.apply([tf.clip_by_norm(g, 0.5) for g in tape.gradient(loss, weights)], weights)
        update_average(self.teacher, self.student, 0.9)
        self.center.assign(0.7 * self.center + 0.3 * ops.mean(outputs, axis=0, keepdims=True))
        return {"loss": self.tracker.result()}

    def test_step(self, views):
        self.distill(views)
        return {"loss": self.tracker.result()}


def dino(inputs):
    """DINO: a centered momentum teacher, and gradients clipped by hand."""
    return compiled(DINO()), inputs.views()


class QueueModel(keras.Model):
    """Minimizes `contrast`, and keeps the latest keys in a queue."""

    def __init__(self):
        super().__init__()
        self.encoder = mlp(3)
        self.queue = self.add_weight(shape=(12, 3), initializer="random_normal", trainable=False)
        self.tracker = keras.metrics.Mean(name="contrastive_loss")

    def train_step(self, views):
        with tf.GradientTape() as tape:
            loss, keys = self.contrast(*views)
        self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        self.enqueue(keys)
        return {"contrastive_loss": self.tracker(loss)}

    def test_step(self, views):
        return {"contrastive_loss": self.tracker(self.contrast(*views)[0])}


class MoCo(QueueModel):
    def __init__(self):
        super().__init__()
        self.key_encoder = frozen_copy(self.encoder)
        self.pointer = self.add_weight(shape=(), dtype="int32", initializer="zeros", trainable=False)

    def contrast(self, a, b):
        queries = tf.math.l2_normalize(self.encoder(a), axis=1)
        keys = tf.math.l2_normalize(self.key_encoder(b), axis=1)
        positive = tf.einsum("nc,nc->n", queries, keys)[:, None]
        logits = tf.concat([positive, tf.einsum("nc,kc->nk", queries, self.queue)], axis=1) / 0.5
        labels = tf.zeros(tf.shape(logits)[0], tf.int32)
        return tf.reduce_mean(tf.nn.sparse_softmax_cross_entropy_with_logits(labels, logits)), keys

    def enqueue(self, keys):
        batch_size, queue_size = tf.shape(keys)[0], self.queue.shape[0]
        positions = (self.pointer + tf.range(batch_size)) % queue_size
        self.queue.assign(tf.tensor_scatter_nd_update(self.queue, positions[:, None], keys))
        self.pointer.assign((self.pointer + batch_size) % queue_size)
        update_average(self.key_encoder, self.encoder, 0.9)


def moco(inputs):
    """MoCo: a momentum encoder and a ring buffer of keys."""
    return compiled(MoCo()), inputs.views()


class NNCLR(QueueModel):
    def contrast(self, a, b):
        a, b = ops.normalize(self.encoder(a), axis=1), ops.normalize(self.encoder(b), axis=1)
        nearest = ops.take(self.queue, ops.argmax(ops.matmul(a, ops.transpose(self.queue)), axis=1), axis=0)
        logits = ops.matmul(a + ops.stop_gradient(nearest - a), ops.transpose(b)) / 0.5
        labels = ops.arange(ops.shape(a)[0])
        losses = keras.losses.sparse_categorical_crossentropy(
            ops.concatenate([labels, labels]),
            ops.concatenate([logits, ops.transpose(logits)]),
            from_logits=True,
        )
        return ops.mean(losses), a

    def enqueue(self, keys):
        self.queue.assign(ops.concatenate([keys, self.queue[: -ops.shape(keys)[0]]]))


def nnclr(inputs):
    """NNCLR: nearest neighbors from a first-in, first-out support set."""
    return compiled(NNCLR()), inputs.views()


class FixMatch(keras.Model):
    def __init__(self):
        super().__init__()
        self.network = mlp(CLASSES)
        self.tracker, self.kept = keras.metrics.Mean(name="total"), keras.metrics.Mean(name="kept")
        self.accuracy = keras.metrics.SparseCategoricalAccuracy(name="accuracy")

    def train_step(self, data):
        (labeled, weak, strong), labels = data
        batch_size = tf.shape(labeled)[0]
        with tf.GradientTape() as tape:
            logits = self.network(tf.concat([labeled, weak, strong], axis=0), training=True)
            weak_logits, strong_logits = tf.split(logits[batch_size:], 2)
            guesses = tf.stop_gradient(tf.nn.softmax(weak_logits))
            confident = tf.cast(tf.reduce_max(guesses, axis=1) > 0.45, logits.dtype)
            supervised = tf.nn.sparse_softmax_cross_entropy_with_logits(labels, logits[:batch_size])
            unsupervised = tf.nn.sparse_softmax_cross_entropy_with_logits(
                tf.argmax(guesses, 1), strong_logits
            )
            loss = tf.reduce_mean(supervised) + tf.reduce_mean(unsupervised * confident)
        self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        return {"total": self.tracker(loss), "kept": self.kept(confident)}

    def test_step(self, data):
        (labeled, _, _), labels = data
        return {"accuracy": self.accuracy(labels, self.network(labeled))}


def fixmatch(inputs):
    """FixMatch: confident pseudo-labels, with all three inputs in one forward pass."""
    return compiled(FixMatch()), ((inputs.features(), *inputs.views()), inputs.labels())


class MeanTeacher(Tracked):
    def __init__(self):
        super().__init__()
        self.student = mlp(CLASSES, "softmax")
        self.teacher = frozen_copy(self.student)

    def objective(self, data):
        (a, b), labels = data
        predictions, is_labeled = self.student(a), labels >= 0
        entropy = keras.losses.sparse_categorical_crossentropy(labels[is_labeled], predictions[is_labeled])
        supervised = tf.reduce_sum(entropy) / tf.maximum(tf.cast(tf.size(entropy), entropy.dtype), 1)
        ramp = tf.minimum(tf.cast(self.optimizer.iterations + 1, entropy.dtype) / 3, 1)
        return supervised + 5 * ramp * tf.reduce_mean(
            tf.math.squared_difference(predictions, self.teacher(b))
        )

    def train_step(self, data):
        logs = super().train_step(data)
        update_average(self.teacher, self.student, 0.8)
        return logs


def mean_teacher(inputs):
    """Mean teacher with partly labeled batches and a consistency ramp."""
    return compiled(MeanTeacher()), (inputs.views(), inputs.labels(CLASSES + 1) - 1)


class VAT(Tracked):
    def __init__(self):
        super().__init__()
        self.network = mlp(CLASSES, "softmax")

    def objective(self, data):
        (x, direction), labels = data
        predictions = self.network(x)
        target, probe = tf.stop_gradient(predictions), 0.1 * tf.math.l2_normalize(direction, axis=1)
        with tf.GradientTape() as tape:
            tape.watch(probe)
            divergence = tf.reduce_mean(keras.losses.kl_divergence(target, self.network(x + probe)))
        perturbation = tf.stop_gradient(tf.math.l2_normalize(tape.gradient(divergence, probe), axis=1))
        smoothness = keras.losses.kl_divergence(target, self.network(x + perturbation))
        return tf.reduce_mean(keras.losses.sparse_categorical_crossentropy(labels, predictions) + smoothness)


def vat(inputs):
    """Virtual adversarial training with one power iteration."""
    return compiled(VAT()), ((inputs.features(), inputs.features()), inputs.labels())
