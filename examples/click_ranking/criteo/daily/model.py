"""A DCN on raw IDs, to which columns can be added without changing the shape of any weight."""

import dataclasses
from collections.abc import Sequence

import keras
import tensorflow as tf
from keras import layers

import tfdist_ext
from examples.click_ranking.criteo import files
from examples.click_ranking.criteo.model import click_probability

EMBEDDING_WIDTH = 16


@dataclasses.dataclass(frozen=True, kw_only=True)
class Table:
    """One embedding layer, for the columns that became available on the same day.

    Attributes:
        columns: Indices into the 26 categories.
        rows: Number of rows.
        min_count: That of `DynamicEmbedding`, or None to hash the IDs into a `ShardedEmbedding` instead.
    """

    columns: list[int]
    rows: int
    min_count: int | None

    @property
    def name(self) -> str:
        """The name of the layer, after its first column."""
        return f"table_C{self.columns[0] + 1}"

    def ids_of(self, categories: tf.Tensor) -> tf.Tensor:
        """Returns the layer's input. The column is part of an ID, so equal strings in two columns differ."""
        ids = tf.constant([f"{c}:" for c in self.columns]) + tf.gather(categories, self.columns, axis=1)
        return ids if self.min_count else tf.strings.to_hash_bucket_fast(ids, self.rows)

    def create_layer(self) -> keras.Layer:
        """Returns the layer. Its rows start at zero, so adding it to a trained model changes no prediction."""
        common = {"embeddings_initializer": "zeros", "shard_over_workers": True, "name": self.name}
        # tfdist_ext: either table is sharded over the parameter servers, or else over the workers.
        if self.min_count is None:
            return tfdist_ext.layers.ShardedEmbedding(self.rows, EMBEDDING_WIDTH, **common)
        return tfdist_ext.layers.DynamicEmbedding(
            self.rows, EMBEDDING_WIDTH, min_count=self.min_count, **common
        )


def inputs_of(tables: Sequence[Table], features: files.Features) -> files.Features:
    """Returns the model's inputs for features whose IDs are strings."""
    return {"counts": features["counts"]} | {f"{t.name}_ids": t.ids_of(features["ids"]) for t in tables}


def build_model(tables: Sequence[Table]) -> keras.Model:
    """Returns a model of the click probability."""
    inputs = {"counts": keras.Input((files.NUM_COUNTS,), name="counts")}
    # The counts are not centered. With the default scale, they drown out the new rows, and stale updates oscillate.
    small = keras.initializers.RandomNormal(stddev=0.01)
    base = layers.Dense(128, kernel_initializer=small, name="counts_projection")(inputs["counts"])
    for table in tables:
        name, dtype = f"{table.name}_ids", "string" if table.min_count else "int64"
        inputs[name] = keras.Input((len(table.columns),), dtype=dtype, name=name)
        rows = layers.Flatten()(table.create_layer()(inputs[name]))
        # With a concatenation, a new table would resize the next kernels, and a warm start would reset them.
        base = base + layers.Dense(128, use_bias=False, name=f"{table.name}_projection")(rows)
    return keras.Model(inputs, click_probability(base))
