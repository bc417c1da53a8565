"""The files that a `TrainingCheckpointManager` writes for a small model, and the state in each."""

import json
import pathlib
import tempfile

import keras
import numpy as np
import tensorflow as tf

from tests.docs.figures.canvas import BLUE, GRAY, GREEN, ORANGE, PALE, Canvas
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState


def _train(directory):
    words = np.array(list("abcd") * 16)
    lookup = keras.layers.StringLookup()
    lookup.adapt(words)
    layers = [lookup, keras.layers.Embedding(5, 8), keras.layers.Dropout(0.1), keras.layers.Dense(1)]
    model = keras.Sequential([keras.Input((), dtype="string"), *layers])
    model.compile("adam", "mse")
    dataset = tf.data.Dataset.from_tensor_slices((words, np.ones(64, "float32"))).shuffle(64, seed=2).batch(8)
    state = TrainingState(model, dataset)
    manager = TrainingCheckpointManager(state, directory, save=EverySteps(5), keep=LatestN(3))
    callbacks = [keras.callbacks.EarlyStopping("loss", patience=3), manager.keras_callback()]
    model.fit(state.dataset, epochs=2, callbacks=callbacks, shuffle=False, verbose=0)


def _contents(folder):
    """Returns a color and (state, detail) pairs for the files of each stem."""
    worker = json.loads((folder / "worker-00000.json").read_text())
    position = f"epoch {worker['epoch']}, batch {worker['batch']}, and the shuffle's seeds"
    return {
        "manifest": (PALE, [("Manifest", f"step {worker['step']}, the files and their checksums")]),
        "state": (BLUE, [
            ("Weights", "embeddings, kernel and bias"),
            ("Optimizer", "slots, iterations and learning rate"),
            ("Metrics", "totals and counts of this epoch"),
            ("Random state", "seed generators of the layers"),
        ]),
        "vocabularies": (ORANGE, [("Vocabularies", "tokens of the lookup layer")]),
        "worker-00000": (GREEN, [
            ("Input position", position),
            ("Callbacks", " and ".join(worker["callbacks"])),
            ("Random state", "Python, NumPy and TensorFlow"),
        ]),
    }  # fmt: skip


def write(path):
    canvas, y = Canvas(452), 20
    canvas.text(12, y, "checkpoints/", code=True, bold=True, ha="left")
    with tempfile.TemporaryDirectory() as directory:
        _train(directory)
        entries = sorted(pathlib.Path(directory).iterdir())
        for entry in entries:
            y += 26
            # The last part of a folder's name is random.
            name = f"{entry.name.rpartition('-')[0]}-…/" if entry.is_dir() else entry.name
            canvas.line([20, 32], [y, y], GRAY, 0.7)
            canvas.text(38, y, name, code=True, bold=entry == entries[-2], ha="left")
            if entry.is_file():
                canvas.text(
                    330, y, "Names the newest checkpoint, for plain TensorFlow", 12, color=GRAY, ha="left"
                )
            if entry == entries[-2]:
                y = _folder(canvas, y + 16, entry) - 12
    canvas.line([20, 20], [30, y], GRAY, 0.7)
    canvas.save(path)


def _folder(canvas, y, folder):
    contents, names = _contents(folder), sorted(file.name for file in folder.iterdir())
    for stem in dict.fromkeys(name.partition(".")[0] for name in names):
        color, states = contents[stem]
        files = [name for name in names if name.startswith(f"{stem}.")]
        height = 23 * max(len(files), len(states)) + 12
        canvas.box(54, y, 684, height, color, edge="none")
        for index, name in enumerate(files):
            canvas.text(64, y + 18 + 23 * index, name, 12, code=True, ha="left")
        for index, (state, detail) in enumerate(states):
            canvas.text(330, y + 18 + 23 * index, state, bold=True, ha="left")
            canvas.text(446, y + 18 + 23 * index, detail, ha="left")
        y += height + 6
    return y
