"""Models, optimizers and data for the tests of `place_model`."""

import keras
import numpy as np
from keras import layers

from tfdist_ext.layers import DynamicEmbedding

BATCH_SIZE, NUM_EXAMPLES = 8, 21
NUM_ROWS, WIDTH = 50_000, 16


class Block(layers.Layer):
    def __init__(self, width, **kwargs):
        super().__init__(**kwargs)
        self.attention = layers.MultiHeadAttention(2, width // 2, dropout=0.1)
        self.feed_forward = keras.Sequential([layers.Dense(4 * width, "gelu"), layers.Dense(width)])
        self.norms = [layers.LayerNormalization(), layers.LayerNormalization()]
        self.dropout = layers.Dropout(0.1)

    def call(self, x):
        x = self.norms[0](x + self.attention(x, x, use_causal_mask=True))
        return self.norms[1](x + self.dropout(self.feed_forward(x)))


def transformer(width=128, depth=2):
    blocks = [Block(width) for _ in range(depth)]
    head = [layers.GlobalAveragePooling1D(), layers.Dense(1)]
    return keras.Sequential([keras.Input((6,), dtype="int32"), layers.Embedding(100, width), *blocks, *head])


def ranker(table=layers.Embedding, **options):
    ids = keras.Input((6,), dtype="int32")
    rows = table(NUM_ROWS, WIDTH, name="table", **options)(ids)
    products = keras.ops.matmul(rows, keras.ops.swapaxes(rows, 1, 2))
    return keras.Model(ids, layers.Dense(1)(layers.Dense(8, "tanh")(layers.Flatten()(products))))


def convolutional():
    ids = keras.Input((6,), dtype="int32")
    x = layers.Embedding(100, 64)(ids)
    for _ in range(4):
        y = layers.Conv1D(
            64, 3, padding="same", use_bias=False, kernel_regularizer="l2", kernel_constraint="max_norm"
        )(x)
        x = x + layers.Dropout(0.2)(layers.ReLU()(layers.BatchNormalization()(y)))
    return keras.Model(ids, layers.Dense(1)(layers.Flatten()(x)))


def recurrent():
    stack = [
        layers.LSTM(64, return_sequences=True, use_cudnn=False),
        layers.GRU(64, return_sequences=True),
        layers.Bidirectional(layers.SimpleRNN(64)),
    ]
    return keras.Sequential([layers.Embedding(100, 64), *stack, layers.Dense(1)])


class Lazy(keras.Model):
    """Creates layers in `build`, calls one twice, and uses a weight outside its layer."""

    def build(self, shape):
        self.table = layers.Embedding(100, 128)
        self.hidden = [layers.Dense(128, "tanh") for _ in range(4)]
        self.scale = self.add_weight(shape=(100, 1))

    def call(self, ids):
        x = keras.ops.mean(self.table(ids), axis=1)
        for layer in [*self.hidden, self.hidden[0]]:
            x = x + layer(x)
        return x @ keras.ops.transpose(self.table.embeddings) @ self.scale


MODELS = {
    "transformer": transformer,
    "ranker": ranker,
    "regularized ranker": lambda: ranker(embeddings_regularizer="l2"),
    "dynamic ranker": lambda: ranker(DynamicEmbedding),
    "convolutional": convolutional,
    "recurrent": recurrent,
    "lazy": Lazy,
}
EVERYTHING = {"weight_decay": 0.1, "global_clipnorm": 0.1, "use_ema": True, "ema_overwrite_frequency": 2}
OPTIMIZERS = {
    "adam": keras.optimizers.Adam,
    "sgd": keras.optimizers.SGD,
    "adafactor": keras.optimizers.Adafactor,
    "everything": lambda: keras.optimizers.LossScaleOptimizer(keras.optimizers.Adam(**EVERYTHING)),
    "accumulating": lambda: keras.optimizers.Nadam(gradient_accumulation_steps=2, clipnorm=0.1),
}


def compiled(kind, optimizer="adam", **options):
    model = MODELS[kind]()
    model.compile(OPTIMIZERS[optimizer](), "mse", metrics=["mae"], **options)
    return model


def data():
    random = np.random.default_rng(0)
    return random.integers(1, 100, (NUM_EXAMPLES, 6), "int32"), random.normal(size=(NUM_EXAMPLES, 1))
