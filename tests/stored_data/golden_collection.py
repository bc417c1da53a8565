"""The program behind the golden checkpoints of an `EmbeddingCollection`. Run as a script, it writes them."""

import json
import pathlib
import shutil
import tempfile

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tfdist_ext import checkpoint
from tfdist_ext.layers import EmbeddingCollection, TableConfig

GOLDEN = pathlib.Path(__file__).parent / "golden/collection"
NUMBERS = np.arange(48)
IDS = np.stack([NUMBERS % 7 * 600, NUMBERS % 5, (NUMBERS % 11 - 5) * 2**55, NUMBERS // 4], 1)


def build(**more):
    """Returns the model. Smaller tables would be written whole, and have one partition."""
    tables = {
        "items": TableConfig(4200, 4, initializer="zeros"),
        "shops": TableConfig(5, 4, initializer="zeros"),
        "users": TableConfig(4200, 4, initializer=keras.initializers.RandomUniform(seed=1), raw_ids=True),
        "words": TableConfig(8, 4, initializer=keras.initializers.RandomUniform(seed=2), raw_ids=True),
        **more,
    }
    layer = EmbeddingCollection(tables, concatenate=True, name="features")
    model = keras.Sequential([keras.Input((len(tables),), dtype="int64"), layer])
    model.compile(tfdist_ext.optimizers.RowWiseAdagrad(0.1), "mse")
    return model


def train(directory):
    """Trains 6 steps, resuming from `directory` if it has a checkpoint. Returns the first step and the rows."""
    model, labels = build(), np.cos(NUMBERS[:, None] + np.arange(16)).round(2).astype("float32")
    state = checkpoint.TrainingState(model, tf.data.Dataset.from_tensor_slices((IDS, labels)).batch(8))
    manager = checkpoint.TrainingCheckpointManager(
        state,
        directory,
        save=checkpoint.EverySteps(2),
        keep=checkpoint.LatestN(9),
        asynchronous=False,
        stop_on_sigterm=False,
        incremental=True,
    )
    restored = manager.restore_or_initialize()
    model.fit(state.dataset, verbose=0, shuffle=False, callbacks=[manager.keras_callback()])
    return restored.step if restored else 0, model(IDS[::4]).numpy()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        _, rows = train(folder)
        for kept in sorted(pathlib.Path(folder).glob("checkpoint-*"))[:2]:
            shutil.copytree(kept, GOLDEN / "run" / kept.name)
    (GOLDEN / "run.json").write_text(json.dumps(rows.tolist()) + "\n")
