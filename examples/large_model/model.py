"""A transformer that predicts the next byte of Python's language reference."""

from pydoc_data import topics

import keras
import numpy as np
import tensorflow as tf

# tfdist_ext:
import tfdist_ext

VOCABULARY, LENGTH, NUM_HEADS = 256, 64, 4


def load_text(batch_size: int) -> tuple[tf.data.Dataset, tf.data.Dataset]:
    """Returns training and test batches of sequences, labeled with the byte that follows each position."""
    # Some topics repeat others, which would leak test data into training.
    paragraphs = dict.fromkeys("\n\n".join(topics.topics.values()).split("\n\n"))
    text = np.frombuffer(" ".join(" ".join(paragraphs).split()).encode(), np.uint8).astype("int32")
    windows = np.lib.stride_tricks.sliding_window_view(text, LENGTH + 1)[::LENGTH]
    windows = np.random.default_rng(0).permutation(windows)
    data = tf.data.Dataset.from_tensor_slices((windows[:, :-1], windows[:, 1:]))
    return data.skip(128).batch(batch_size), data.take(128).batch(batch_size)


class Embedding(keras.Layer):
    """Embeds bytes and their positions."""

    def __init__(self, width: int):
        super().__init__()
        # tfdist_ext: in place of `keras.layers.Embedding`.
        self.tokens = tfdist_ext.layers.VocabularyParallelEmbedding(VOCABULARY, width)

    def build(self, input_shape: tuple[int | None, ...]) -> None:
        """Creates the weights."""
        self.tokens.build(input_shape)
        self.positions = self.add_weight(shape=(LENGTH, self.tokens.output_dim), initializer="uniform")

    def call(self, tokens: tf.Tensor) -> tf.Tensor:
        """Returns a vector for each byte."""
        return self.tokens(tokens) + self.positions


class Block(keras.Layer):
    """A transformer decoder layer."""

    def __init__(self, width: int):
        super().__init__()
        self.norms = [keras.layers.LayerNormalization() for _ in range(2)]
        # tfdist_ext: in place of `MultiHeadAttention` and two `Dense` layers.
        self.attention = tfdist_ext.layers.HeadParallelAttention(NUM_HEADS, width // NUM_HEADS)
        self.expand = tfdist_ext.layers.ColumnParallelDense(4 * width, "relu")
        self.project = tfdist_ext.layers.RowParallelDense(width)

    def build(self, input_shape: tuple[int | None, ...]) -> None:
        """Creates the weights."""
        self.attention.build(input_shape, input_shape)
        for layer in (*self.norms, self.expand):
            layer.build(input_shape)
        self.project.build(self.expand.compute_output_shape(input_shape))

    def call(self, x: tf.Tensor) -> tf.Tensor:
        """Applies causal attention and the feed-forward network."""
        normalized = self.norms[0](x)
        x += self.attention(normalized, normalized, use_causal_mask=True)
        return x + self.project(self.expand(self.norms[1](x)))


def build_model(width: int, num_blocks: int, num_micro_batches: int | None = None) -> keras.Model:
    """Builds and compiles the model. With `num_micro_batches`, it also supports pipeline parallelism."""
    blocks = [
        keras.Input((LENGTH,), dtype="int32"),
        Embedding(width),
        *(Block(width) for _ in range(num_blocks)),
        keras.layers.LayerNormalization(),
        keras.layers.Dense(VOCABULARY),
    ]
    if num_micro_batches is None:
        model = keras.Sequential(blocks)
    else:
        # tfdist_ext:
        model = tfdist_ext.PipelineModel(blocks, num_micro_batches=num_micro_batches)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.Adam(0.2 / width), loss)
    return model
