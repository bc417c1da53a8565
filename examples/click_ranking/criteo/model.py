"""A deep and cross network (Wang et al., "DCN V2", 2021) with one embedding table per category."""

import keras
from keras import layers

import tfdist_ext
from examples.click_ranking.criteo.files import NUM_CATEGORIES, NUM_COUNTS


def build_model(table_rows: int) -> keras.Model:
    """Returns a model of the click probability."""
    counts = keras.Input((NUM_COUNTS,), name="counts")
    ids = keras.Input((NUM_CATEGORIES,), dtype="int64", name="ids")
    # tfdist_ext: the tables are sharded over the parameter servers, or else over the workers.
    tables = {
        f"C{index + 1}": tfdist_ext.layers.TableConfig(table_rows, 16) for index in range(NUM_CATEGORIES)
    }
    categories = tfdist_ext.layers.EmbeddingCollection(tables, concatenate=True, name="categories")
    base = layers.Concatenate()([counts, categories(ids)])
    return keras.Model({"counts": counts, "ids": ids}, click_probability(base))


def click_probability(base: keras.KerasTensor) -> keras.KerasTensor:
    """Applies the cross and deep layers to `[batch, width]` features. A warm start matches them by name."""
    x = base
    for index in range(2):
        low_rank = layers.Dense(32, use_bias=False, name=f"cross_{index}_down")(x)
        x = x + base * layers.Dense(base.shape[-1], name=f"cross_{index}_up")(low_rank)
    x = layers.Dense(64, "relu", name="deep_1")(layers.Dense(128, "relu", name="deep_0")(x))
    return layers.Dense(1, "sigmoid", name="click")(x)
