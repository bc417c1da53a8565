"""One process of a Keras contestant: `python -m benchmarks.scaling.keras_task WORKLOAD KIND FOLDER`."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops

import tfdist_ext
from benchmarks import fit_programs
from benchmarks.scaling.workloads import (
    COLLECTIONS,
    NUM_DENSE,
    TABLE_RUNS,
    TABLE_WIDTH,
    WORKLOADS,
    Feature,
    Pacer,
    clicks,
)
from tfdist_ext._src.cluster import environment
from tfdist_ext.layers import EmbeddingCollection, FeatureConfig, TableConfig

_Job = tuple[keras.Model, tf.data.Dataset]
_random = np.random.default_rng(0)


def _classifier(*stack: Any) -> keras.Model:
    model = keras.Sequential([*stack, layers.Dense(10)])
    model.compile("adam", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model


def _in_memory(features: Any, batch_size: int) -> tf.data.Dataset:
    labels = _random.integers(10, size=len(tf.nest.flatten(features)[0]))
    return tf.data.Dataset.from_tensor_slices((features, labels)).batch(batch_size).cache()


def _conv(batch_size: int, folder: str) -> _Job:
    stack = [keras.Input((32, 32, 3))]
    for channels, stride in ((32, 1), (64, 2), (128, 2), (256, 2), (256, 1)):
        stack += [layers.Conv2D(channels, 3, stride, "same"), layers.BatchNormalization(), layers.ReLU()]
    images = _random.random((512, 32, 32, 3), np.float32)
    return _classifier(*stack, layers.GlobalAveragePooling2D()), _in_memory(images, batch_size).repeat()


class Mixup(keras.Sequential):
    """Trains on mixtures of each example with another one of the global batch."""

    def train_step(self, data: tuple[tf.Tensor, tf.Tensor]) -> dict[str, tf.Tensor]:
        """Mixes the images, and weights the losses of both labels."""
        x, y = data
        with tf.GradientTape() as tape:
            logits = self(0.7 * x + 0.3 * tf.reverse(x, [0]), training=True)
            loss = 0.7 * self.loss(y, logits) + 0.3 * self.loss(tf.reverse(y, [0]), logits)
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {"loss": loss}


def _mixup(batch_size: int, folder: str) -> _Job:
    stack = [keras.Input((32, 32, 3))]
    for channels, stride in ((32, 1), (64, 2), (128, 2), (256, 2), (256, 1)):
        stack.append(layers.Conv2D(channels, 3, stride, "same", activation="relu"))
    model = Mixup([*stack, layers.GlobalAveragePooling2D(), layers.Dense(10)])
    model.compile("adam", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model, _in_memory(_random.random((512, 32, 32, 3), np.float32), batch_size).repeat()


def _text(batch_size: int, folder: str) -> _Job:
    lines = [" ".join(f"Word{i}," for i in _random.zipf(1.2, n)) for n in _random.integers(20, 400, 4096)]

    def tokenize(line: tf.Tensor) -> tuple[tf.Tensor, int]:
        words = tf.strings.split(tf.strings.regex_replace(tf.strings.lower(line), "[[:punct:]]", ""))
        return tf.strings.to_hash_bucket_fast(words, 8000), 1

    data = tf.data.Dataset.from_tensor_slices(lines).repeat().map(tokenize, tf.data.AUTOTUNE)
    data = data.bucket_by_sequence_length(lambda ids, _: tf.shape(ids)[0], [100, 200], [batch_size] * 3)
    stack = keras.Input((None,), dtype="int64"), layers.Embedding(8000, 16), layers.GlobalAveragePooling1D()
    return _classifier(*stack), tfdist_ext.data.shard_examples(data)


def _tokens(batch_size: int, folder: str) -> _Job:
    words = [f"w{index}" for index in range(8000)]
    lines = [[" ".join(_random.choice(words, length))] for length in _random.integers(20, 200, 1024)]
    stack = [keras.Input((1,), dtype="string"), layers.TextVectorization(vocabulary=words)]
    stack += [
        layers.Embedding(8002, 32),
        layers.Conv1D(64, 5, activation="relu"),
        layers.GlobalMaxPooling1D(),
    ]
    return _classifier(*stack), _in_memory(tf.constant(lines), batch_size).repeat()


def _embedding(batch_size: int, folder: str) -> _Job:
    ids = np.minimum(_random.zipf(1.2, (8192, 32)), 49_999)
    stack = keras.Input((32,), dtype="int64"), layers.Embedding(50_000, 32), layers.GlobalAveragePooling1D()
    return _classifier(*stack, layers.Dense(256, "relu")), _in_memory(ids, batch_size).repeat()


def _mlp(batch_size: int, folder: str) -> _Job:
    model = _classifier(keras.Input((1024,)), *(layers.Dense(1024, "relu") for _ in range(8)))
    return model, _in_memory(_random.random((1024, 1024), np.float32), batch_size).repeat()


class Block(keras.Layer):
    """A transformer encoder layer."""

    def __init__(self) -> None:
        super().__init__()
        self.attention = layers.MultiHeadAttention(4, 64)
        self.expand, self.project = layers.Dense(1024, "relu"), layers.Dense(256)
        self.norms = [layers.LayerNormalization() for _ in range(2)]

    def call(self, x: tf.Tensor) -> tf.Tensor:
        """Applies attention and the feed-forward network."""
        x = self.norms[0](x + self.attention(x, x))
        return self.norms[1](x + self.project(self.expand(x)))


def _transformer(batch_size: int, folder: str) -> _Job:
    stack = [keras.Input((64,), dtype="int32"), layers.Embedding(8000, 256), *(Block() for _ in range(4))]
    tokens = _random.integers(8000, size=(512, 64), dtype=np.int32)
    return _classifier(*stack, layers.GlobalAveragePooling1D()), _in_memory(tokens, batch_size).repeat()


class Towers(keras.Model):
    """Retrieval with in-batch negatives."""

    def __init__(self) -> None:
        super().__init__()
        self.towers = [
            keras.Sequential([layers.Dense(1024, "relu"), layers.Dense(512, "relu"), layers.Dense(32)])
            for _ in range(2)
        ]

    def call(self, x: tuple[tf.Tensor, tf.Tensor]) -> tuple[tf.Tensor, tf.Tensor]:
        """Embeds queries and candidates."""
        return self.towers[0](x[0]), self.towers[1](x[1])

    def compute_loss(
        self, x: Any, y: Any, y_pred: Any, sample_weight: Any = None, training: bool = True
    ) -> Any:
        """Scores every query against every candidate."""
        scores = ops.matmul(y_pred[0], ops.transpose(y_pred[1]))
        labels = ops.arange(ops.shape(scores)[0])
        return ops.mean(ops.sparse_categorical_crossentropy(labels, scores, from_logits=True))


def _towers(batch_size: int, folder: str) -> _Job:
    model = Towers()
    model.compile("sgd")
    return model, _in_memory(tuple(_random.random((2, 4096, 256), np.float32)), batch_size).repeat()


def write_images(folder: str) -> tuple[str, list[str]]:
    """Returns the paths of a JPEG file and of TFRecord files, which it writes unless they exist."""
    image = os.path.join(folder, "image.jpg")
    records = [os.path.join(folder, f"{index}.tfrecord") for index in range(4)]
    if not os.path.exists(image):  # The first contestant is a single process.
        pixels = np.random.default_rng(1).integers(255, size=(320, 320, 3), dtype=np.uint8)
        encoded = tf.io.encode_jpeg(pixels).numpy()
        tf.io.write_file(image, encoded)
        for path in records:
            with tf.io.TFRecordWriter(path) as writer:
                for _ in range(200):
                    writer.write(encoded)
    return image, records


def _images(from_records: bool, batch_size: int, folder: str) -> _Job:
    image, records = write_images(folder)

    def decode(data: tf.Tensor) -> tf.Tensor:
        return tf.image.resize(tf.io.decode_jpeg(data, 3), (32, 32)) / 255

    if from_records:
        data = tf.data.TFRecordDataset(records).repeat().map(lambda r: (decode(r), 1), tf.data.AUTOTUNE)
        data = data.batch(batch_size, drop_remainder=True)
    else:
        names = tf.data.Dataset.from_tensor_slices(([image] * 8192, _random.integers(10, size=8192)))
        data = names.shuffle(8192, seed=1).map(lambda p, y: (decode(tf.io.read_file(p)), y), tf.data.AUTOTUNE)
        data = data.batch(batch_size).repeat()
    stack = (
        keras.Input((32, 32, 3)),
        layers.Conv2D(32, 3, 2, activation="relu"),
        layers.GlobalAveragePooling2D(),
    )
    return _classifier(*stack), data


def _collection(features: Sequence[Feature], raw_ids: bool) -> keras.Layer:
    named = {f"C{index}": feature for index, feature in enumerate(features)}
    return EmbeddingCollection(
        {name: TableConfig(one.rows, TABLE_WIDTH, raw_ids=raw_ids) for name, one in named.items()},
        {name: FeatureConfig(name, columns=one.length) for name, one in named.items()},
        concatenate=True,
    )


def _stacked_by_hand(features: Sequence[Feature], ids: keras.KerasTensor) -> list[keras.KerasTensor]:
    sizes, _, lengths = np.array(features).T
    table = tfdist_ext.layers.ShardedEmbedding(int(sizes.sum()), TABLE_WIDTH, shard_over_workers=True)
    shifted, found = ids + (sizes.cumsum() - sizes).repeat(lengths), []
    for length in np.unique(lengths):
        rows = table(
            ops.take(shifted, np.flatnonzero(lengths.repeat(lengths) == length).reshape(-1, length), 1)
        )
        found.append(layers.Flatten()(ops.sum(rows, 2) if length > 1 else rows))
    return found


def _ranking(features: Sequence[Feature], kind: str, batch_size: int, folder: str) -> _Job:
    *inputs, labels = clicks(features)
    ids, dense = keras.Input(inputs[0].shape[1:], dtype="int64"), keras.Input((NUM_DENSE,))

    def look_up(feature: Feature) -> keras.KerasTensor:
        own, combiner = ids[:, feature.columns], "sum" if feature.length > 1 else None
        if kind in ("sharded", "mpi", "servers"):
            table = tfdist_ext.layers.ShardedEmbedding
            return table(feature.rows, TABLE_WIDTH, shard_over_workers=True, combiner=combiner)(own)
        rows = layers.Embedding(feature.rows, TABLE_WIDTH)(own)
        return ops.sum(rows, 1) if combiner else rows

    if kind == "stacked":
        found = _stacked_by_hand(features, ids)
    else:
        found = (
            [_collection(features, kind == "raw")(ids)]
            if kind in COLLECTIONS
            else list(map(look_up, features))
        )
    x = layers.Concatenate()([*found, dense])
    model = keras.Model(
        (ids, dense), layers.Dense(1)(layers.Dense(256, "relu")(layers.Dense(512, "relu")(x)))
    )
    model.compile(keras.optimizers.Adagrad(0.05), keras.losses.BinaryCrossentropy(from_logits=True))
    return model, tf.data.Dataset.from_tensor_slices((tuple(inputs), labels)).batch(
        batch_size
    ).cache().repeat()


JOBS: dict[str, Callable[[int, str], _Job]] = {
    "jpeg": functools.partial(_images, False),
    "records": functools.partial(_images, True),
    "towers": _towers,
    "text": _text,
    "tokens": _tokens,
    "embedding": _embedding,
    "mixup": _mixup,
    "conv": _conv,
    "mlp": _mlp,
    "transformer": _transformer,
}


def _count_traffic(totals: dict[str, float]) -> None:
    from tfdist_ext._src.collectives.transport.mesh import Mesh

    mesh: Any = Mesh

    def counting(send: Any) -> Any:
        def counted(self: object, rank: int, body: bytes, *payload: Any, **options: Any) -> object:
            result = send(self, rank, body, *payload, **options)
            if result is not False:  # What `send_now` refuses goes through `send`.
                totals["messages"] += 1
                totals["bytes"] += len(body) + sum(
                    memoryview(part).nbytes for part in payload if part is not None
                )
            return result

        return counted

    totals.update(messages=0, bytes=0)
    mesh.send, mesh.send_now = counting(mesh.send), counting(mesh.send_now)


def main(name: str, kind: str, folder: str) -> None:
    """Trains until the benchmark ends this process."""
    traffic: dict[str, float] = {}
    strategy = tf.distribute.get_strategy()
    if kind in ("synchronous", *TABLE_RUNS):
        _count_traffic(traffic)
        strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    elif kind == "unmatched":
        strategy = tfdist_ext.MultiWorkerMirroredStrategy(match_single_device=False)
    elif kind == "elastic":
        strategy = tfdist_ext.MultiWorkerMirroredStrategy(elastic=tfdist_ext.Elastic(min_workers=2))
    elif kind == "mpi":
        strategy = tfdist_ext.MultiWorkerMirroredStrategy(all_reduce="mpi")
    elif kind == "servers":
        strategy = tfdist_ext.ParameterServerStrategy(update_policy=tfdist_ext.BoundedStaleness(8))
    elif kind == "stock":
        strategy = fit_programs.make_strategy("stock")
    if kind == "no-numba":
        os.environ[environment.KERNELS] = "0"
    keras.utils.set_random_seed(1)
    job = JOBS.get(name) or functools.partial(_ranking, WORKLOADS[name].features, kind)
    num_batches = 2 if kind == "both" else strategy.num_replicas_in_sync
    with strategy.scope():
        model, data = job(WORKLOADS[name].batch_size * num_batches, folder)
    if kind in ("plain", "both", "limit") and os.environ.get(environment.XLA):
        model.jit_compile = True  # Only the synchronous strategies read the variable.
    if kind == "unmatched" and name == "records":
        options = tf.data.Options()
        options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.FILE
        data = data.with_options(options)
    pacer = Pacer(traffic.copy)
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: pacer.step_ended())
    model.fit(data.prefetch(2), steps_per_epoch=10**6, verbose=0, shuffle=False, callbacks=[callback])


if __name__ == "__main__":
    main(*sys.argv[1:])
