"""Exports a checkpoint as SavedModels that take raw features, and measures what each `table_dtype` costs."""

import argparse
import os
import tempfile
from collections.abc import Callable

import keras
import numpy as np
import tensorflow as tf

from examples.click_ranking import quality
from examples.click_ranking.criteo import files
from tfdist_ext.checkpoint import export_model

_SIGNATURE = [tf.TensorSpec([None, files.NUM_COUNTS]), tf.TensorSpec([None, files.NUM_CATEGORIES], tf.string)]
_TEST_BATCH_SIZE, _MAX_TEST_BATCHES = 4096, 64
FeaturesOf = Callable[[tf.Tensor, tf.Tensor], files.Features]


class RawFeatureModel(keras.Model):
    """A trained network behind the preprocessing of its training input."""

    def __init__(self, network: keras.Model, features_of: FeaturesOf):
        super().__init__()
        self.network, self._features_of = network, features_of

    def call(self, counts: tf.Tensor, categories: tf.Tensor) -> tf.Tensor:
        """Returns the click probabilities."""
        return self.network(self._features_of(counts, tf.strings.strip(categories)))


def export(
    build_model: Callable[[], keras.Model],
    features_of: FeaturesOf,
    checkpoints: str,
    options: argparse.Namespace,
) -> None:
    """Writes `export` and `export-DTYPE` in `options.directory`, and prints their AUC if there are test files."""
    for dtype in options.table_dtypes:
        destination = f"{options.directory}/export-{dtype}".removesuffix("-float32")
        with tempfile.TemporaryDirectory() as folder:
            # tfdist_ext: copies the tables from the checkpoint in slices, and never allocates them.
            export_model(
                lambda: RawFeatureModel(build_model(), features_of),
                checkpoints,
                folder,
                table_dtype=dtype,
                input_signature=_SIGNATURE,
            )
            auc = f", AUC {_auc(folder, options.test):.6f}" if options.test else ""
            num_bytes = _replace(destination, folder)
        print(f"exported to {destination}: {dtype} tables, {num_bytes / 1e6:.1f} MB{auc}")


def _auc(folder: str, pattern: str) -> float:
    served = tf.saved_model.load(folder)
    batches = files.read_raw(files.find(pattern), _TEST_BATCH_SIZE).take(_MAX_TEST_BATCHES)
    pairs = [np.hstack([served.serve(numbers[:, 1:], words), numbers[:, :1]]) for numbers, words in batches]
    return quality.area_under_curve(*np.vstack(pairs).T)


def _replace(destination: str, folder: str) -> int:
    """Copies an export over the previous one, with `saved_model.pb` after the variables. Returns its size."""
    if tf.io.gfile.exists(destination):
        tf.io.gfile.rmtree(destination)
    paths = [f"{parent}/{name}" for parent, _, names in os.walk(folder, topdown=False) for name in names]
    for path in paths:
        tf.io.gfile.makedirs(os.path.dirname(copy := destination + path.removeprefix(folder)))
        tf.io.gfile.copy(path, copy)
    return sum(map(os.path.getsize, paths))
