"""Exports of models and directories that were not written with `export_model` in mind."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext import errors
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState, export_model

IDS, SIGNATURE = {"ids": np.array([1, 2], "int32")}, [{"ids": tf.TensorSpec([None], tf.int32)}]


class WrongShape(keras.Model):
    """Its `compute_output_shape` does not fit its input, and only a call builds its last layer."""

    def __init__(self):
        super().__init__()
        self.items, self.top = (
            keras.layers.Embedding(20_000, 4, name="items"),
            keras.layers.Dense(4, name="top"),
        )

    def build(self, shape):
        self.items.build(shape)

    def call(self, features):
        return self.top(self.items(features["ids"]))

    def compute_output_shape(self, shape):
        return [*shape, 4]


class RightShape(WrongShape):
    def compute_output_shape(self, shape):
        return *shape["ids"], 4


def saved(kind, directory):
    model = kind()
    model(IDS)
    TrainingCheckpointManager(TrainingState(model, allow_missing=["input"]), directory).save(1, wait=True)
    return model


@pytest.mark.parametrize("kind", [WrongShape, RightShape])
def test_a_model_is_built_by_tracing(kind, tmp_path):
    model = saved(kind, tmp_path / "run/model-1")
    export_model(kind, tmp_path / "run", tmp_path / "1", input_signature=SIGNATURE)
    served = tf.saved_model.load(tmp_path / "1")
    np.testing.assert_allclose(
        served.serve(IDS), model(IDS), 0, 1e-7
    )  # Sums of four float32 values below 0.05.


def test_a_weight_that_the_export_would_create_is_an_error(tmp_path):
    saved(RightShape, tmp_path / "run")
    model = RightShape()
    model.build({"ids": (None,)})
    with pytest.raises(ValueError, match="top/kernel` only when it is called"):
        export_model(model, tmp_path / "run", tmp_path / "1", input_signature=SIGNATURE)


def test_several_models_are_named(tmp_path):
    model = saved(RightShape, tmp_path / "run/model-1")
    (tmp_path / "run/model-2").mkdir()
    with pytest.raises(errors.CheckpointError, match="several models.*model-1, model-2"):
        export_model(model, tmp_path / "run", tmp_path / "1", input_signature=SIGNATURE)
