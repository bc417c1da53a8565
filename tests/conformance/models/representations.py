"""Contrastive learning, self-supervised learning and distillation."""

import keras
import tensorflow as tf
from keras import layers, ops

from tests.conformance.models.networks import IMAGE, encoder
from tests.conformance.models.optimizers import adam


def two_views(inputs):
    images = inputs.normal(*IMAGE)
    return images + inputs.normal(*IMAGE), images + inputs.normal(*IMAGE)


class SimCLR(keras.Model):
    def __init__(self):
        super().__init__()
        self.encoder = encoder(16)
        self.tracker = keras.metrics.Mean(name="contrastive_loss")
        self.accuracy = keras.metrics.SparseCategoricalAccuracy(name="contrastive_accuracy")

    @property
    def metrics(self):
        return [self.tracker, self.accuracy]

    def contrastive_loss(self, left, right):
        logits = ops.normalize(left) @ ops.transpose(ops.normalize(right)) / 0.1
        labels = ops.arange(ops.shape(left)[0])
        self.accuracy.update_state(labels, logits)
        forward = keras.losses.sparse_categorical_crossentropy(labels, logits, from_logits=True)
        backward = keras.losses.sparse_categorical_crossentropy(
            labels, ops.transpose(logits), from_logits=True
        )
        return (forward + backward) / 2  # A vector, which the tape sums.

    def train_step(self, views):
        with tf.GradientTape() as tape:
            loss = self.contrastive_loss(*(self.encoder(view, training=True) for view in views))
        self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        self.tracker.update_state(loss)
        return {metric.name: metric.result() for metric in self.metrics}

    def test_step(self, views):
        self.tracker.update_state(self.contrastive_loss(*map(self.encoder, views)))
        return {metric.name: metric.result() for metric in self.metrics}


def simclr(inputs):
    model = SimCLR()
    model.compile(keras.optimizers.SGD(1e-3, momentum=0.9))
    return model, two_views(inputs)


class CLIP(keras.Model):
    def __init__(self):
        super().__init__()
        self.vision = encoder(16)
        self.text = keras.Sequential(
            [layers.Embedding(49_408, 16, mask_zero=True), layers.GlobalAveragePooling1D()]
        )
        self.log_scale = self.add_weight(shape=(), initializer=keras.initializers.Constant(2.0))

    def call(self, batch):
        return ops.normalize(self.vision(batch["image"])), ops.normalize(self.text(batch["caption"]))

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        logits = tf.matmul(*y_pred, transpose_b=True) * tf.exp(self.log_scale)
        return -ops.mean(ops.diagonal(ops.log_softmax(logits, 0) + ops.log_softmax(logits, 1))) / 2


def clip(inputs):
    model = CLIP()
    model.compile(adam())
    return model, {"image": inputs.normal(*IMAGE), "caption": inputs.tokens(49_408, 77)}


class Tracked(keras.Model):
    """Minimizes and logs `objective`."""

    def __init__(self):
        super().__init__()
        self.tracker = keras.metrics.Mean(name="objective")

    def train_step(self, batch):
        with tf.GradientTape() as tape:
            loss = self.objective(batch)
        gradients = tape.gradient(loss, self.trainable_weights)
        self.optimizer.apply_gradients(zip(gradients, self.trainable_weights, strict=True))
        return {"objective": self.tracker(loss)}

    def test_step(self, batch):
        return {"objective": self.tracker(self.objective(batch))}


class BYOL(Tracked):
    def __init__(self):
        super().__init__()
        self.online, self.target, self.predictor = encoder(16), encoder(16), layers.Dense(16)
        self.target.set_weights(self.online.get_weights())
        self.target.trainable = False

    def objective(self, views):
        predictions = self.predictor(self.online(tf.concat(views, axis=0)))
        targets = tf.stop_gradient(self.target(tf.concat(views[::-1], axis=0)))
        return 2 + 2 * tf.reduce_mean(keras.losses.cosine_similarity(targets, predictions))

    def train_step(self, views):
        logs = super().train_step(views)
        for slow, fast in zip(self.target.weights, self.online.weights, strict=True):
            slow.assign(0.9 * slow + 0.1 * fast)
        return logs


def byol(inputs):
    model = BYOL()
    model.compile(keras.optimizers.SGD(0.05, momentum=0.9))
    return model, two_views(inputs)


class BarlowTwins(Tracked):
    def __init__(self):
        super().__init__()
        self.encoder = encoder(8)

    def redundancy(self, left, right):
        left, right = ((z - tf.reduce_mean(z, 0)) / tf.math.reduce_std(z, 0) for z in (left, right))
        correlation = tf.matmul(left, right, transpose_a=True) / tf.cast(tf.shape(left)[0], tf.float32)
        return tf.reduce_sum(tf.square(correlation - tf.eye(8)) * (0.01 + tf.eye(8)))

    def objective(self, views):
        return self.redundancy(*map(self.encoder, views))


def barlow_twins(inputs):
    model = BarlowTwins()
    model.compile(keras.optimizers.SGD(0.01))
    return model, two_views(inputs)


class Distiller(keras.Model):
    def __init__(self):
        super().__init__()
        self.teacher, self.student = encoder(10), encoder(10)
        self.teacher.trainable = False
        self.hard_loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        self.soft_loss = keras.losses.KLDivergence()

    def call(self, images):
        return self.student(images)

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        soft = self.soft_loss(ops.softmax(self.teacher(x, training=False) / 4), ops.softmax(y_pred / 4))
        return 0.3 * self.hard_loss(y, y_pred) + 0.7 * 4**2 * soft


def distillation(inputs):
    model = Distiller()
    model.compile(adam(), metrics=["sparse_categorical_accuracy"])
    return model, (inputs.normal(*IMAGE), inputs.labels(10))
