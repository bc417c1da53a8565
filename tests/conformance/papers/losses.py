"""Custom losses and metrics that are passed to `compile`."""

import keras
import tensorflow as tf
from keras import layers, ops

from tests.conformance.papers.inputs import CLASSES, FEATURES, IMAGE, compiled, mlp


def negative_partial_likelihood(y_true, y_pred):
    time, event, risk = y_true[:, 0], y_true[:, 1], y_pred[:, 0]
    order = tf.argsort(time, direction="DESCENDING")
    risk, event = tf.gather(risk, order), tf.gather(event, order)
    log_risk_set = tf.math.log(tf.cumsum(tf.exp(risk)))
    return -tf.reduce_sum((risk - log_risk_set) * event) / (tf.reduce_sum(event) + 1e-8)


class ConcordanceIndex(keras.metrics.Metric):
    def __init__(self):
        super().__init__(name="c_index")
        self.concordant = self.add_weight(name="concordant", initializer="zeros")
        self.comparable = self.add_weight(name="comparable", initializer="zeros")

    def update_state(self, y_true, y_pred, sample_weight=None):
        time, event, risk = y_true[:, 0], y_true[:, 1], y_pred[:, 0]
        pairs = ops.cast(time[:, None] < time[None, :], self.dtype) * event[:, None]
        self.concordant.assign_add(ops.sum(pairs * ops.cast(risk[:, None] > risk[None, :], self.dtype)))
        self.comparable.assign_add(ops.sum(pairs))

    def result(self):
        return ops.divide_no_nan(self.concordant, self.comparable)


def cox(inputs):
    """DeepSurv: Cox partial likelihood, with the concordance index."""
    outcomes = tf.stack([inputs.uniform(), inputs.flags()], axis=1)
    model = compiled(mlp(1), negative_partial_likelihood, metrics=[ConcordanceIndex()])
    return model, (inputs.features(), outcomes)


def listnet(inputs):
    """ListNet, where a batch is the list of one query."""

    def top_one_loss(y_true, y_pred):
        return -ops.sum(ops.softmax(y_true, axis=0) * ops.log_softmax(y_pred, axis=0))

    return compiled(mlp(1), top_one_loss), (inputs.features(), inputs.normal(1))


def ranknet(inputs):
    """RankNet over all ordered pairs of a batch."""

    def pairwise_loss(y_true, y_pred):
        differences = y_pred - tf.transpose(y_pred)
        preferred = tf.boolean_mask(differences, y_true > tf.transpose(y_true))
        return tf.reduce_mean(tf.nn.softplus(-preferred))

    return compiled(mlp(1), pairwise_loss), (inputs.features(), inputs.normal(1))


class FocalLoss(keras.losses.Loss):
    def call(self, y_true, y_pred):
        entropy = tf.nn.sigmoid_cross_entropy_with_logits(labels=y_true, logits=y_pred)
        probability = tf.nn.sigmoid(y_pred)
        positive = tf.equal(y_true, 1.0)
        correct = tf.where(positive, probability, 1 - probability)
        alpha = 0.25 * y_true + 0.75 * (1 - y_true)
        return tf.reduce_sum(alpha * tf.pow(1 - correct, 2.0) * entropy, axis=-1)


class WorstError(keras.metrics.Metric):
    def __init__(self):
        super().__init__(name="worst_error")
        self.worst = self.add_weight(name="worst", initializer="zeros")

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.worst.assign(ops.maximum(self.worst, ops.max(ops.abs(y_true - ops.sigmoid(y_pred)))))

    def result(self):
        return self.worst


def focal(inputs):
    """Focal loss with sample weights, and a running maximum as metric."""
    model = compiled(mlp(CLASSES), FocalLoss(), metrics=[WorstError()])
    return model, (inputs.features(), inputs.one_hot(), inputs.uniform())


def ohem(inputs):
    """Online hard example mining: the mean of the larger half of the losses."""

    def hard_example_loss(y_true, y_pred):
        losses = keras.losses.categorical_crossentropy(y_true, y_pred, from_logits=True)
        hardest, _ = tf.math.top_k(losses, k=tf.maximum(tf.shape(losses)[0] // 2, 1))
        return tf.reduce_mean(hardest)

    return compiled(mlp(CLASSES), hard_example_loss, metrics=["accuracy"]), (
        inputs.features(),
        inputs.one_hot(),
    )


def class_balanced(inputs):
    """Class-balanced loss, with effective numbers of examples counted in the batch."""

    def balanced_loss(y_true, y_pred):
        counts = ops.maximum(ops.sum(y_true, axis=0), 1.0)
        weights = 0.1 / (1.0 - ops.power(0.9, counts))
        weights = weights / ops.sum(weights) * CLASSES
        return ops.sum(y_true * weights, axis=-1) * ops.categorical_crossentropy(y_true, y_pred)

    return compiled(mlp(CLASSES, "softmax"), balanced_loss), (inputs.features(), inputs.one_hot())


def soft_f1(inputs):
    """Macro soft F1 for multiple labels, with the F1 score of each batch as metric."""

    def macro_soft_f1(y_true, y_pred):
        true_positives = tf.reduce_sum(y_pred * y_true, axis=0)
        false_positives = tf.reduce_sum(y_pred * (1 - y_true), axis=0)
        false_negatives = tf.reduce_sum((1 - y_pred) * y_true, axis=0)
        scores = 2 * true_positives / (2 * true_positives + false_positives + false_negatives + 1e-16)
        return tf.reduce_mean(1 - scores)

    def macro_f1(y_true, y_pred):
        return 1 - macro_soft_f1(y_true, tf.cast(y_pred > 0.5, y_true.dtype))

    model = compiled(mlp(CLASSES, "sigmoid"), macro_soft_f1, metrics=[macro_f1])
    return model, (inputs.features(), inputs.flags(CLASSES))


class ConcordanceLoss(keras.losses.Loss):
    def call(self, y_true, y_pred):
        true_mean, predicted_mean = ops.mean(y_true), ops.mean(y_pred)
        covariance = ops.mean((y_true - true_mean) * (y_pred - predicted_mean))
        return 1 - 2 * covariance / (
            ops.var(y_true) + ops.var(y_pred) + ops.square(true_mean - predicted_mean)
        )


def pearson(y_true, y_pred):
    x, y = y_true - tf.reduce_mean(y_true), y_pred - tf.reduce_mean(y_pred)
    return tf.reduce_sum(x * y) / (tf.norm(x) * tf.norm(y) + 1e-8)


def concordance(inputs):
    """Concordance correlation coefficient as loss, and Pearson's as metric."""
    model = mlp(1)
    model.compile(keras.optimizers.Adam(0.01), ConcordanceLoss(), metrics=[pearson])
    return model, (inputs.features(), inputs.normal(1))


class SupervisedContrastiveLoss(keras.losses.Loss):
    def call(self, labels, features):
        features = tf.math.l2_normalize(features, axis=1)
        logits = tf.matmul(features, features, transpose_b=True) / 0.5
        logits -= tf.stop_gradient(tf.reduce_max(logits, axis=1, keepdims=True))
        labels = tf.reshape(labels, [-1, 1])
        others = 1 - tf.eye(tf.shape(labels)[0], dtype=logits.dtype)
        positives = tf.cast(tf.equal(labels, tf.transpose(labels)), logits.dtype) * others
        log_probability = logits - tf.math.log(tf.reduce_sum(tf.exp(logits) * others, axis=1, keepdims=True))
        return -tf.math.divide_no_nan(
            tf.reduce_sum(positives * log_probability, 1), tf.reduce_sum(positives, 1)
        )


def supcon(inputs):
    """Supervised contrastive learning."""
    return compiled(mlp(3), SupervisedContrastiveLoss()), (inputs.features(), inputs.labels())


def triplet(inputs):
    """Batch-hard triplet loss."""

    def batch_hard_loss(labels, embeddings):
        labels = ops.reshape(labels, (-1,))
        distances = ops.sum(ops.square(embeddings[:, None] - embeddings[None]), axis=-1)
        same = ops.cast(ops.equal(labels[:, None], labels[None]), distances.dtype)
        hardest_positive = ops.max(distances * same, axis=1)
        hardest_negative = ops.min(distances + same * ops.max(distances), axis=1)
        return ops.relu(hardest_positive - hardest_negative + 0.5)

    return compiled(mlp(3), batch_hard_loss), (inputs.features(), inputs.labels())


def n_pairs(inputs):
    """N-pair loss with a static batch size."""

    def n_pair_loss(anchors, positives):
        batch_size = positives.shape[0]
        logits = tf.matmul(positives, anchors, transpose_b=True)
        entropy = tf.nn.sparse_softmax_cross_entropy_with_logits(tf.range(batch_size), logits)
        return tf.reduce_sum(entropy) / batch_size + 0.02 * tf.nn.l2_loss(positives) / batch_size

    return compiled(mlp(FEATURES), n_pair_loss), inputs.views()


def dice_multi_output(inputs):
    """Segmentation with a batch-wide Dice loss and an auxiliary classification output."""

    def dice_loss(y_true, y_pred):
        y_true, y_pred = ops.ravel(y_true), ops.ravel(y_pred)
        return 1 - (2 * ops.sum(y_true * y_pred) + 1) / (ops.sum(y_true) + ops.sum(y_pred) + 1)

    images = keras.Input(IMAGE)
    features = layers.Conv2D(3, 3, padding="same", activation="tanh", kernel_regularizer="l2")(images)
    mask = layers.Conv2D(1, 1, activation="sigmoid", name="mask")(features)
    label = layers.Dense(CLASSES, "softmax", name="label")(layers.GlobalAveragePooling2D()(features))
    model = compiled(
        keras.Model(images, {"mask": mask, "label": label}),
        {"mask": dice_loss, "label": "sparse_categorical_crossentropy"},
        loss_weights={"mask": 1.0, "label": 0.4},
        metrics={"label": ["accuracy"]},
    )
    return model, (inputs.normal(*IMAGE), {"mask": inputs.flags(*IMAGE[:2], 1), "label": inputs.labels()})


class Perplexity(keras.metrics.Metric):
    def __init__(self):
        super().__init__(name="perplexity")
        self.entropy = keras.metrics.Mean()

    def update_state(self, y_true, y_pred, sample_weight=None):
        entropy = ops.sparse_categorical_crossentropy(y_true, y_pred, from_logits=True)
        self.entropy.update_state(entropy, sample_weight=ops.cast(y_true != 0, self.dtype))

    def result(self):
        return ops.exp(self.entropy.result())

    def reset_state(self):
        self.entropy.reset_state()


def masked_tagger(inputs):
    """Sequence tagging with Keras masks, label smoothing, sample weights and perplexity."""

    def smoothed_loss(y_true, y_pred):
        targets = 0.9 * ops.one_hot(ops.cast(y_true, "int32"), 6) + 0.1 / 6
        return -ops.sum(targets * ops.log_softmax(y_pred), axis=-1)

    embedding = layers.Embedding(6, 3, mask_zero=True)
    model = keras.Sequential(
        [keras.Input((4,), dtype="int32"), embedding, layers.Dense(4, "tanh"), layers.Dense(6)]
    )
    tokens = inputs.tokens(6, 4)
    return compiled(model, smoothed_loss, metrics=[Perplexity()]), (tokens, tokens * 2 % 5, inputs.uniform(4))
