"""The models behind the golden `.keras` files. Run as a script, it writes them to the directory that it is given."""

import json
import pathlib
import sys

import keras
import numpy as np

from tfdist_ext import PipelineModel, layers, optimizers

IDS = np.arange(16).reshape(8, 2) % 5
LABELS = np.cos(np.arange(8.0))[:, None]


def embeddings():
    ids = keras.Input((2,), dtype="int64")
    tables = {"items": layers.TableConfig(5, 4), "users": layers.TableConfig(8, 4, raw_ids=True)}
    parts = [
        layers.ShardedEmbedding(5, 4)(ids),
        layers.DynamicEmbedding(8, 4)(ids),
        layers.EmbeddingCollection(tables, concatenate=True)(ids),
    ]
    joined = keras.layers.Concatenate()([keras.layers.Flatten()(part) for part in parts])
    return keras.Model(ids, keras.layers.Dense(1)(joined)), optimizers.RowWiseAdagrad(0.1)


def tensor_parallel():
    ids = keras.Input((2,), dtype="int64")
    rows = layers.VocabularyParallelEmbedding(5, 4)(ids)
    rows = keras.layers.Flatten()(layers.HeadParallelAttention(2, 2)(rows, rows))
    output = layers.RowParallelDense(1)(layers.ColumnParallelDense(4)(rows))
    return keras.Model(ids, output), optimizers.CompensatedAdam(0.01, num_workers=2)


def pipeline():
    model = PipelineModel([keras.Input((2,)), keras.layers.Dense(4), keras.layers.Dense(1)])
    return model, optimizers.CompensatedSGD(0.01, momentum=0.5, num_workers=2)


MODELS = {build.__name__: build for build in (embeddings, tensor_parallel, pipeline)}


def trained(model):
    """Trains for two steps, and returns the predictions."""
    model.fit(IDS, LABELS, batch_size=4, shuffle=False, verbose=0)
    return model.predict(IDS, verbose=0).tolist()


if __name__ == "__main__":
    folder = pathlib.Path(sys.argv[1])
    folder.mkdir()
    for name, build in MODELS.items():
        keras.utils.set_random_seed(1)
        model, optimizer = build()
        model.compile(optimizer, "mse")
        saved = trained(model)
        model.save(folder / f"{name}.keras")
        (folder / f"{name}.json").write_text(json.dumps({"saved": saved, "continued": trained(model)}) + "\n")
