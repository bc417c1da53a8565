"""An export while training deletes the checkpoint that it reads."""

import os
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext import errors
from tfdist_ext._src.checkpoint.export import exporting
from tfdist_ext._src.checkpoint.format import holding
from tfdist_ext.checkpoint import LatestN, TrainingCheckpointManager, TrainingState, export_model


def network():
    return keras.Sequential([keras.Input((), dtype="int64"), keras.layers.Embedding(50_000, 1, "zeros")])


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A job whose first row is its step. Step 2 is incremental, and all are deleted whenever an export starts."""
    model, export = network(), exporting._export
    state = TrainingState(model, allow_missing=["input"])
    manager = TrainingCheckpointManager(state, tmp_path / "run", keep=LatestN(1), incremental=True)

    def train(num_rows):
        model.weights[0].assign_add((np.arange(50_000) < num_rows).astype("float32")[:, None])
        manager.save(state.step + 1)
        manager.wait()

    def export_late(*arguments):
        train(50_000)
        assert manager.steps() == [state.step]
        return export(*arguments)

    train(1), train(1)
    assert manager.steps() == [1, 2]
    monkeypatch.setattr(exporting, "_export", export_late)
    return tmp_path / "run"


def refuse(*arguments):
    raise OSError("unsupported")


@pytest.mark.parametrize(("means", "step"), [("descriptors", 2), ("links", 3), ("copies", 3)])
def test_it_finishes(means, step, run, tmp_path, monkeypatch, caplog):
    if means != "descriptors":
        monkeypatch.setattr(holding, "_DESCRIPTORS", str(tmp_path / "absent"))
    if means == "copies":
        monkeypatch.setattr(holding, "os", types.SimpleNamespace(**vars(os) | {"link": refuse}))
    assert export_model(network, run, tmp_path / "served/1") == step
    served = tf.saved_model.load(str(tmp_path / "served/1"))
    assert served.serve([0]) == step
    assert caplog.text.count("was deleted while it was read") == step - 2
    assert [path.name for path in (tmp_path / "served").iterdir()] == ["1"]


def test_it_fails_with_the_cause_if_nothing_can_be_held(run, tmp_path, monkeypatch):
    monkeypatch.setattr(holding, "_hold", refuse)
    with pytest.raises(errors.CheckpointError, match="deleted before they could be read"):
        export_model(network, run, tmp_path / "served")
