"""Custom layers and `compute_loss` under the built-in training step."""

import keras
import tensorflow as tf
from keras import layers, ops

from tests.conformance.papers.inputs import CLASSES, DROPOUT, FEATURES, IMAGE, compiled, mlp


def from_logits():
    return keras.losses.SparseCategoricalCrossentropy(from_logits=True)


def labeled_model(head):
    """Returns a model whose last layer receives the embeddings and the labels."""
    features, labels = keras.Input((FEATURES,)), keras.Input((), dtype="int32")
    return keras.Model((features, labels), head(mlp(3)(features), labels))


class ArcMargin(layers.Layer):
    def build(self, embeddings_shape):
        self.centers = self.add_weight(shape=(embeddings_shape[-1], CLASSES), initializer="glorot_uniform")

    def call(self, embeddings, labels):
        cosine = tf.nn.l2_normalize(embeddings, axis=1) @ tf.nn.l2_normalize(self.centers, axis=0)
        with_margin = tf.cos(tf.acos(tf.clip_by_value(cosine, -0.999, 0.999)) + 0.3)
        is_target = tf.one_hot(labels, CLASSES, dtype=cosine.dtype)
        return 4.0 * (is_target * with_margin + (1 - is_target) * cosine)


def arcface(inputs):
    """ArcFace: additive angular margin."""
    labels = inputs.labels()
    model = compiled(labeled_model(ArcMargin()), from_logits(), metrics=["accuracy"])
    return model, ((inputs.features(), labels), labels)


class CenterLoss(layers.Layer):
    def build(self, embeddings_shape):
        self.centers = self.add_weight(
            shape=(CLASSES, embeddings_shape[-1]), initializer="zeros", trainable=False
        )

    def call(self, embeddings, labels, training=False):
        differences = tf.gather(self.centers, labels) - embeddings
        self.add_loss(0.1 * tf.reduce_mean(tf.reduce_sum(tf.square(differences), axis=1)))
        if training:
            _, positions, counts = tf.unique_with_counts(labels)
            appearances = tf.cast(tf.gather(counts, positions), differences.dtype)[:, None]
            updates = 0.5 * differences / (1 + appearances)
            self.centers.assign(tf.tensor_scatter_nd_sub(self.centers, labels[:, None], updates))
        return embeddings


def center_loss(inputs):
    """Center loss, with centers that are updated outside of the optimizer."""
    labels = inputs.labels()
    return compiled(labeled_model(CenterLoss()), from_logits()), ((inputs.features(), labels), labels)


class Switch(layers.Layer):
    def __init__(self):
        super().__init__()
        self.router = layers.Dense(3, "softmax")
        self.experts = [layers.Dense(4, "tanh") for _ in range(3)]

    def call(self, x):
        gates = self.router(x)
        chosen = ops.one_hot(ops.argmax(gates, axis=-1), len(self.experts), dtype=gates.dtype)
        self.add_loss(0.3 * len(self.experts) * ops.sum(ops.mean(chosen, axis=0) * ops.mean(gates, axis=0)))
        outputs = ops.stack([expert(x) for expert in self.experts], axis=1)
        return ops.einsum("be,bed->bd", gates * chosen, outputs)


def mixture_of_experts(inputs):
    """Switch routing with a load-balancing loss."""
    model = keras.Sequential([keras.Input((FEATURES,)), Switch(), layers.Dense(1)])
    return compiled(model, "mse"), (inputs.features(), inputs.normal(1))


class CRFTagger(keras.Model):
    def __init__(self):
        super().__init__()
        self.embedding, self.emissions = layers.Embedding(6, 3), layers.Dense(CLASSES)
        self.transitions = self.add_weight(shape=(CLASSES, CLASSES), initializer="glorot_uniform")

    def call(self, tokens):
        return self.emissions(self.embedding(tokens))

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        mask = tf.cast(x > 0, y_pred.dtype)
        unary = tf.gather(y_pred, y, batch_dims=2) * mask
        binary = tf.gather_nd(self.transitions, tf.stack([y[:, :-1], y[:, 1:]], axis=-1)) * mask[:, 1:]

        def forward(alphas, step):
            emissions, is_token = step
            advanced = tf.reduce_logsumexp(alphas[:, :, None] + self.transitions, axis=1) + emissions
            return tf.where(is_token[:, None] > 0, advanced, alphas)

        steps = (tf.transpose(y_pred, [1, 0, 2])[1:], tf.transpose(mask)[1:])
        log_partition = tf.reduce_logsumexp(tf.scan(forward, steps, y_pred[:, 0])[-1], axis=1)
        return tf.reduce_mean(log_partition - tf.reduce_sum(unary, 1) - tf.reduce_sum(binary, 1))


def crf(inputs):
    """Linear-chain conditional random field, with the forward algorithm in `tf.scan`."""
    return compiled(CRFTagger()), (inputs.tokens(6, 4), inputs.labels(CLASSES, 4))


def gram_matrix(features):
    positions = tf.cast(tf.shape(features)[1] * tf.shape(features)[2], features.dtype)
    return tf.einsum("bijc,bijd->bcd", features, features) / positions


class StyleTransfer(keras.Model):
    def __init__(self):
        super().__init__()
        self.transform = layers.Conv2D(IMAGE[-1], 3, padding="same", activation="tanh")
        self.extractor = keras.Sequential([keras.Input(IMAGE), layers.Conv2D(3, 2, activation="tanh")])
        self.extractor.trainable = False

    def call(self, images):
        return self.transform(images)

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        features = self.extractor(y_pred)
        content = tf.reduce_mean(tf.square(features - self.extractor(x)))
        style = tf.reduce_mean(tf.square(gram_matrix(features) - gram_matrix(self.extractor(y))))
        return content + 5 * style + 1e-3 * tf.reduce_sum(tf.image.total_variation(y_pred))


def style_transfer(inputs):
    """Perceptual losses: mean content and Gram losses, and a summed total variation."""
    return compiled(StyleTransfer()), (inputs.normal(*IMAGE), inputs.normal(*IMAGE))


class ElmanLoop(layers.Layer):
    def build(self, shape):
        self.kernel = self.add_weight(shape=(shape[-1] + 3, 3), initializer="glorot_uniform")
        self.seed_generator = keras.random.SeedGenerator(1)

    def call(self, sequences, training=False):
        def step(time, state):
            state = tf.tanh(tf.concat([sequences[:, time], state], axis=1) @ self.kernel)
            if training:
                state = keras.random.dropout(state, DROPOUT, seed=self.seed_generator)
            return time + 1, state

        initial = tf.zeros((tf.shape(sequences)[0], 3), sequences.dtype)
        return tf.while_loop(lambda time, _: time < tf.shape(sequences)[1], step, (0, initial))[1]


def recurrent_dropout(inputs):
    """A handwritten recurrent network with dropout inside `tf.while_loop`."""
    model = keras.Sequential([keras.Input((3, 2)), ElmanLoop(), layers.Dense(1)])
    return compiled(model, "mse", metrics=["mae"]), (inputs.normal(3, 2), inputs.normal(1))


class ResidualClassifier(keras.Model):
    def __init__(self):
        super().__init__()
        self.normalization = layers.BatchNormalization(synchronized=True, momentum=0.8)
        self.branch, self.dropout, self.head = mlp(FEATURES), layers.Dropout(DROPOUT), mlp(CLASSES)

    @tf.function
    def residual(self, x, training):
        return x + self.dropout(self.branch(x), training=training)

    def call(self, x, training=False):
        return self.head(self.normalization(self.residual(x, training), training=training))

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        decay = tf.add_n([tf.nn.l2_loss(weight) for weight in self.trainable_weights])
        return super().compute_loss(x, y, y_pred, sample_weight, training) + 0.01 * decay


def nested_function(inputs):
    """A residual block with dropout in a nested `tf.function`, batch normalization and `tf.nn.l2_loss` decay."""
    model = ResidualClassifier()
    # If `fit` builds it on one device, Keras keeps a stateless trace of the function, which repeats one mask.
    model(keras.Input((FEATURES,)))
    return compiled(model, from_logits()), (inputs.features(), inputs.labels())


class Prototypes(layers.Layer):
    def call(self, support, labels, queries):
        sums = tf.math.unsorted_segment_sum(support, labels, CLASSES)
        counts = tf.math.unsorted_segment_sum(tf.ones_like(support), labels, CLASSES)
        prototypes = sums / tf.maximum(counts, 1)
        return -ops.sum(ops.square(queries[:, None] - prototypes[None]), axis=-1)


def prototypical(inputs):
    """Prototypical networks, where a batch is an episode and prototypes are segment sums."""
    support, queries, classes = (
        keras.Input((FEATURES,)),
        keras.Input((FEATURES,)),
        keras.Input((), dtype="int32"),
    )
    encoder, labels = mlp(3), inputs.labels()
    model = keras.Model(
        (support, queries, classes), Prototypes()(encoder(support), classes, encoder(queries))
    )
    return compiled(model, from_logits(), metrics=["accuracy"]), ((*inputs.views(), labels), labels)


class SampledSoftmax(keras.Model):
    def __init__(self):
        super().__init__()
        self.tower, self.items = mlp(3), layers.Embedding(10, 3)
        self.items.build()
        self.counts = self.add_weight(shape=(10,), initializer="ones", trainable=False)

    def call(self, users):
        return self.tower(users)

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        if training:
            self.counts.assign_add(ops.sum(ops.one_hot(y, 10, dtype=y_pred.dtype), axis=0))
        log_q = ops.log(ops.take(self.counts, y) / ops.sum(self.counts))
        logits = ops.matmul(y_pred, ops.transpose(self.items(y))) - log_q
        targets = tf.eye(tf.shape(y)[0], dtype=logits.dtype)
        accidental_hits = ops.cast(ops.equal(y[:, None], y[None]), logits.dtype) - targets
        return ops.mean(
            ops.categorical_crossentropy(targets, logits - 1e3 * accidental_hits, from_logits=True)
        )


def sampled_softmax(inputs):
    """In-batch sampled softmax with a logQ correction from streaming item counts."""
    return compiled(SampledSoftmax()), (inputs.features(), inputs.labels(10))
