"""Synthetic data and small networks in double precision."""

import keras
import numpy as np
from keras import layers

# Two full batches and a partial one.
NUM_EXAMPLES, BATCH_SIZE = 22, 8
FEATURES, CLASSES, IMAGE = 4, 3, (4, 4, 2)
DROPOUT = 0.2


class Inputs:
    """Generates the features of `NUM_EXAMPLES` examples."""

    def __init__(self):
        self._generator = np.random.default_rng(0)

    def normal(self, *shape: int) -> np.ndarray:
        return self._generator.standard_normal((NUM_EXAMPLES, *shape))

    def uniform(self, *shape: int) -> np.ndarray:
        return self._generator.random((NUM_EXAMPLES, *shape))

    def features(self) -> np.ndarray:
        return self.normal(FEATURES)

    def flags(self, *shape: int) -> np.ndarray:
        return (self.uniform(*shape) < 0.5).astype("float64")

    def labels(self, num_classes: int = CLASSES, *shape: int) -> np.ndarray:
        return self._generator.integers(num_classes, size=(NUM_EXAMPLES, *shape), dtype="int32")

    def one_hot(self) -> np.ndarray:
        return np.eye(CLASSES)[self.labels()]

    def views(self) -> tuple[np.ndarray, np.ndarray]:
        """Returns two augmentations of the same features."""
        features = self.features()
        return features + 0.3 * self.features(), features + 0.3 * self.features()

    def tokens(self, vocabulary_size: int, length: int) -> np.ndarray:
        """Returns zero-padded sequences of at least one token."""
        is_token = np.arange(length) <= self.labels(length, 1)
        return (1 + self.labels(vocabulary_size - 1, length)) * is_token


def mlp(outputs: int, activation: str | None = None, inputs: int = FEATURES) -> keras.Model:
    return keras.Sequential(
        [keras.Input((inputs,)), layers.Dense(5, "tanh"), layers.Dense(outputs, activation)]
    )


def convnet(outputs: int) -> keras.Model:
    convolution = layers.Conv2D(3, 3, activation="tanh")
    return keras.Sequential([keras.Input(IMAGE), convolution, layers.Flatten(), layers.Dense(outputs)])


def frozen_copy(network: keras.Model) -> keras.Model:
    copy = keras.models.clone_model(network)
    copy.set_weights(network.get_weights())
    copy.trainable = False
    return copy


def compiled(model: keras.Model, loss=None, **arguments) -> keras.Model:
    """Compiles with SGD, whose updates show a wrong scale of the gradients."""
    model.compile(optimizer=keras.optimizers.SGD(0.05, momentum=0.5), loss=loss, **arguments)
    return model
