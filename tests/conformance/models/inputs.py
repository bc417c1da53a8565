"""Synthetic data with skewed vocabularies and uneven padding."""

import numpy as np

# Two full batches and a partial one, which two workers cannot split evenly.
NUM_EXAMPLES, BATCH_SIZE = 43, 16


class Inputs:
    """Generates the features of `NUM_EXAMPLES` examples."""

    def __init__(self):
        self._generator = np.random.default_rng(0)

    def uniform(self, *shape: int) -> np.ndarray:
        return self._generator.random((NUM_EXAMPLES, *shape), "float32")

    def normal(self, *shape: int) -> np.ndarray:
        return self._generator.standard_normal((NUM_EXAMPLES, *shape), "float32")

    def labels(self, num_classes: int, *shape: int) -> np.ndarray:
        return self._generator.integers(num_classes, size=(NUM_EXAMPLES, *shape), dtype="int32")

    def ids(self, vocabulary_size: int, *shape: int) -> np.ndarray:
        """Returns log-uniform IDs from 1, so that frequent ones repeat within a batch."""
        return (vocabulary_size ** self.uniform(*shape)).astype("int32")

    def tokens(self, vocabulary_size: int, length: int) -> np.ndarray:
        """Returns zero-padded sequences; most are short and a few are almost full."""
        lengths = 2 + (length - 2) * self.uniform(1) ** 3
        return self.ids(vocabulary_size, length) * (np.arange(length) < lengths)
