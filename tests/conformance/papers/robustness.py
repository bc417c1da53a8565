"""Domain adaptation, robust training and augmentations that mix examples."""

import keras
import tensorflow as tf
from keras import layers, ops

from tests.conformance.models.representations import Tracked
from tests.conformance.papers.inputs import CLASSES, FEATURES, IMAGE, compiled, convnet, mlp


class Alignment(keras.Model):
    """Classifies the source domain, and penalizes the discrepancy between the features of two domains."""

    def __init__(self, discrepancy):
        super().__init__()
        self.encoder, self.head, self.discrepancy = mlp(3), layers.Dense(CLASSES, "softmax"), discrepancy

    def call(self, domains):
        source, target = self.encoder(domains[0]), self.encoder(domains[1])
        self.add_loss(self.discrepancy(source, target))
        return self.head(source)


def adaptation(inputs, discrepancy):
    model = compiled(Alignment(discrepancy), "sparse_categorical_crossentropy", metrics=["accuracy"])
    return model, ((inputs.features(), 1 + 2 * inputs.features()), inputs.labels())


def coral(inputs):
    """Deep CORAL: the distance between the covariances of two domains."""

    def covariance(features):
        count = ops.cast(ops.shape(features)[0], features.dtype)
        sums = ops.matmul(ops.ones((1, ops.shape(features)[0]), features.dtype), features)
        return (ops.transpose(features) @ features - ops.transpose(sums) @ sums / count) / (count - 1)

    return adaptation(inputs, lambda a, b: ops.sum(ops.square(covariance(a) - covariance(b))))


def mmd(inputs):
    """Maximum mean discrepancy, with a Gaussian kernel whose bandwidth comes from the batch."""

    def discrepancy(source, target):
        n, both = tf.shape(source)[0], tf.concat([source, target], axis=0)
        norms = tf.reduce_sum(tf.square(both), axis=1, keepdims=True)
        distances = norms - 2 * tf.matmul(both, both, transpose_b=True) + tf.transpose(norms)
        kernel = tf.exp(-distances / tf.stop_gradient(tf.reduce_mean(distances)))
        return (
            tf.reduce_mean(kernel[:n, :n])
            + tf.reduce_mean(kernel[n:, n:])
            - 2 * tf.reduce_mean(kernel[:n, n:])
        )

    return adaptation(inputs, discrepancy)


@tf.custom_gradient
def reverse_gradient(x):
    return tf.identity(x), lambda upstream: -0.5 * upstream


class GradientReversal(layers.Layer):
    def call(self, x):
        return reverse_gradient(x)


def dann(inputs):
    """Domain-adversarial training: gradient reversal, and sample weights that hide the target's labels."""
    x = keras.Input((FEATURES,))
    features = mlp(3)(x)
    label = layers.Dense(CLASSES, "softmax", name="label")(features)
    domain = layers.Dense(1, "sigmoid", name="domain")(GradientReversal()(features))
    model = compiled(
        keras.Model(x, (label, domain)), ["sparse_categorical_crossentropy", "binary_crossentropy"]
    )
    is_source = inputs.flags()
    return model, (
        inputs.features(),
        (inputs.labels(), is_source[:, None]),
        (is_source, tf.ones_like(is_source)),
    )


class IRM(Tracked):
    def __init__(self):
        super().__init__()
        self.network = mlp(1)

    def objective(self, environments):
        total = 0.0
        for x, y in environments:
            logits = self.network(x)
            scale = tf.ones((), logits.dtype)
            with tf.GradientTape() as tape:
                tape.watch(scale)
                risk = tf.reduce_mean(tf.nn.sigmoid_cross_entropy_with_logits(y, logits * scale))
            total += risk + 3 * tf.square(tape.gradient(risk, scale))
        return total / len(environments)


def irm(inputs):
    """Invariant risk minimization: the squared gradient of each environment's risk."""
    return compiled(IRM()), tuple((inputs.features(), inputs.flags(1)) for _ in range(2))


class GroupDRO(keras.Model):
    def __init__(self):
        super().__init__()
        self.network = mlp(CLASSES)
        self.group_weights = self.add_weight(shape=(3,), initializer="ones", trainable=False)

    def call(self, x):
        return self.network(x["features"])

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        losses = ops.sparse_categorical_crossentropy(y, y_pred, from_logits=True)
        group_losses = tf.math.unsorted_segment_mean(losses, x["group"], 3)
        if training:
            weights = self.group_weights * ops.exp(0.3 * ops.stop_gradient(group_losses))
            self.group_weights.assign(weights / ops.sum(weights))
        return ops.dot(self.group_weights, group_losses)


def group_dro(inputs):
    """Group distributionally robust optimization with exponentiated group weights."""
    x = {"features": inputs.features(), "group": inputs.labels(3)}
    return compiled(GroupDRO(), metrics=["sparse_categorical_accuracy"]), (x, inputs.labels())


class Classifier(keras.Model):
    """Trains on the result of `augment`, and evaluates with the built-in step."""

    def __init__(self, network):
        super().__init__()
        self.network, self.seed_generator = network, keras.random.SeedGenerator(7)

    def call(self, x):
        return self.network(x)

    def train_step(self, data):
        x, y = self.augment(*data)
        with tf.GradientTape() as tape:
            predictions = self(x, training=True)
            loss = self.compute_loss(y=y, y_pred=predictions)
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        for metric in self.metrics:
            if metric.name == "loss":
                metric.update_state(loss)
            else:
                metric.update_state(y, predictions)
        return self.get_metrics_result()


def classification(model, x, y):
    loss = keras.losses.CategoricalCrossentropy(from_logits=True)
    return compiled(model, loss, metrics=["categorical_accuracy"]), (x, y)


class FGSM(Classifier):
    def augment(self, x, y):
        with tf.GradientTape() as tape:
            tape.watch(x)
            loss = self.compute_loss(y=y, y_pred=self(x))
        adversarial = x + 0.1 * tf.sign(tape.gradient(loss, x))
        return tf.concat([x, adversarial], axis=0), tf.concat([y, y], axis=0)


def fgsm(inputs):
    """Adversarial training on clean examples and their fast-gradient-sign perturbations."""
    return classification(FGSM(mlp(CLASSES)), inputs.features(), inputs.one_hot())


class Mixup(Classifier):
    def augment(self, x, y):
        share = keras.random.beta((), 2.0, 2.0, seed=self.seed_generator)
        order = keras.random.shuffle(ops.arange(ops.shape(x)[0]), seed=self.seed_generator)
        return share * x + (1 - share) * tf.gather(x, order), share * y + (1 - share) * tf.gather(y, order)


def mixup(inputs):
    """Mixup with one coefficient and one permutation for the batch."""
    return classification(Mixup(mlp(CLASSES)), inputs.features(), inputs.one_hot())


class Cutmix(Classifier):
    def augment(self, images, y):
        corner = keras.random.randint((2,), 0, IMAGE[0] - 1, seed=self.seed_generator)
        rows, columns = tf.range(IMAGE[0])[:, None], tf.range(IMAGE[1])[None]
        box = tf.cast((rows > corner[0]) & (columns > corner[1]), images.dtype)[..., None]
        area = tf.reduce_mean(box)
        mixed = (1 - box) * images + box * tf.reverse(images, axis=[0])
        return mixed, (1 - area) * y + area * y[::-1]


def cutmix(inputs):
    """CutMix with one box, whose content comes from the reversed batch."""
    return classification(Cutmix(convnet(CLASSES)), inputs.normal(*IMAGE), inputs.one_hot())


class ManifoldMixup(keras.Model):
    def __init__(self):
        super().__init__()
        self.encoder, self.head = mlp(3, "tanh"), mlp(CLASSES, inputs=3)
        self.seed_generator, self.tracker = (
            keras.random.SeedGenerator(7),
            keras.metrics.Mean(name="mixed_loss"),
        )

    def call(self, x):
        return self.head(self.encoder(x))

    def train_step(self, data):
        x, y = data
        share = keras.random.uniform((), seed=self.seed_generator)
        with tf.GradientTape() as tape:
            hidden = self.encoder(x)
            logits = self.head(share * hidden + (1 - share) * ops.roll(hidden, 1, axis=0))
            loss = share * self.loss(y, logits) + (1 - share) * self.loss(ops.roll(y, 1, axis=0), logits)
        self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        return {"mixed_loss": self.tracker(loss)}


def manifold_mixup(inputs):
    """Manifold mixup of each hidden state with that of the previous example."""
    model = compiled(ManifoldMixup(), keras.losses.CategoricalCrossentropy(from_logits=True))
    return model, (inputs.features(), inputs.one_hot())


class LayerAugmented(Classifier):
    def __init__(self, augmentation):
        super().__init__(convnet(CLASSES))
        self.augmentation = augmentation

    def augment(self, images, labels):
        mixed = self.augmentation({"images": images, "labels": labels}, training=True)
        return mixed["images"], mixed["labels"]


def keras_mixup(inputs):
    """The `MixUp` layer of Keras inside the training step."""
    return classification(
        LayerAugmented(layers.MixUp(alpha=2.0, seed=3)), inputs.uniform(*IMAGE), inputs.one_hot()
    )


def keras_cutmix(inputs):
    """The `CutMix` layer of Keras inside the training step."""
    return classification(LayerAugmented(layers.CutMix(seed=3)), inputs.uniform(*IMAGE), inputs.one_hot())
