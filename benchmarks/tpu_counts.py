"""Counts the compilations and cross-replica sums of `fit` on eight emulated TPU cores, beside TensorFlow's strategy.

    python -m benchmarks.tpu_counts

The TPU emulator has TensorFlow's real TPU bridge, but not the TPU's compiler, so there are no times. Sums are
counted in the program of a full batch before XLA's optimizations, and bytes are their operands on one core. This
package trains on two full batches and a partial one. TensorFlow's strategy gets only the full batches, because its
partial batch has a dynamic shape, which cannot be emulated.
"""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from keras import layers

import tfdist_ext
from benchmarks.machine import write_results
from tests.support import tpu_emulator as emulator

_CORES, _NUM_FULL_BATCHES, _NUM_CLASSES = 8, 2, 10
_VOCABULARY, _SEQUENCE_LENGTH = 30_522, 128
_LIMITS = {"compilations": 1, "ratio": 1.05}
_COLUMNS = {
    "compilations": "compilations",
    "sums": "sums",
    "bytes": "summed bytes",
    "ratio": "bytes / TensorFlow's",
    "others": "other collectives",
}


def _mlp(width: int) -> keras.Model:
    hidden = [layers.Dense(8 * width, "relu") for _ in range(2)]
    return keras.Sequential([keras.Input((784,)), *hidden, layers.Dense(_NUM_CLASSES)])


class _Positions(layers.Layer):
    def build(self, shape: tuple[int, ...]) -> None:
        self.table = self.add_weight(shape=shape[1:], initializer="uniform")

    def call(self, x: tf.Tensor) -> tf.Tensor:
        return x + self.table


def _bert(width: int) -> keras.Model:
    tokens = keras.Input((_SEQUENCE_LENGTH,), dtype="int32")
    x = _Positions(name="positions")(layers.Embedding(_VOCABULARY, width)(tokens))
    x = layers.Dropout(0.1)(layers.LayerNormalization()(x))
    for _ in range(2):
        attended = layers.MultiHeadAttention(2, width // 2, dropout=0.1)(x, x)
        x = layers.LayerNormalization()(x + layers.Dropout(0.1)(attended))
        expanded = layers.Dense(4 * width, "gelu")(x)
        x = layers.LayerNormalization()(x + layers.Dropout(0.1)(layers.Dense(width)(expanded)))
    return keras.Model(tokens, layers.Dense(_NUM_CLASSES)(layers.Dense(width, "tanh")(x[:, 0])))


def _convolutional(width: int) -> keras.Model:
    x = images = keras.Input((32, 32, 3))
    for filters in (width // 4, width // 2, width):
        for strides in (1, 2):
            x = layers.Conv2D(filters, 3, strides, "same", use_bias=False)(x)
            x = layers.ReLU()(layers.BatchNormalization()(x))
    return keras.Model(images, layers.Dense(_NUM_CLASSES)(layers.GlobalAveragePooling2D()(x)))


class _OwnLoss(keras.Sequential):
    def compute_loss(
        self, x: Any, y: Any, y_pred: Any, sample_weight: Any, training: bool = True
    ) -> tf.Tensor:
        return tf.reduce_mean(tf.nn.sparse_softmax_cross_entropy_with_logits(y, y_pred))


@dataclasses.dataclass(frozen=True)
class Case:
    """A model of a given width, its global batch size, and whether the limits apply to it."""

    make_model: Callable[[int], keras.Model]
    batch_size: int
    has_limits: bool = False


_CASES = {
    "mlp": Case(_mlp, 1024, has_limits=True),
    "bert": Case(_bert, 256, has_limits=True),
    "batch_norm": Case(_convolutional, 256),
    "own_loss": Case(
        lambda width: _OwnLoss([keras.Input((784,)), *_mlp(width).layers], name="own_loss"), 1024
    ),
}


def measure(case: Case, strategy: tf.distribute.TPUStrategy, num_examples: int, width: int) -> dict[str, int]:
    """Trains for one epoch, and returns the counts."""
    keras.utils.set_random_seed(0)
    with strategy.scope():
        model = case.make_model(width)
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        metrics = ["accuracy", keras.metrics.SparseTopKCategoricalAccuracy()]
        model.compile("adam", None if isinstance(model, _OwnLoss) else loss, metrics=metrics)
    (source,), random = model.inputs, np.random.default_rng(0)
    x = random.uniform(0, _VOCABULARY if source.dtype == "int32" else 1, (num_examples, *source.shape[1:]))
    y = random.integers(_NUM_CLASSES, size=num_examples, dtype="int32")
    dataset = tf.data.Dataset.from_tensor_slices((x.astype(source.dtype), y))
    emulator.compilations.clear()
    is_even = num_examples % case.batch_size == 0
    model.fit(dataset.batch(case.batch_size, drop_remainder=is_even), shuffle=False, verbose=0)
    first = emulator.compilations[0]
    return {
        "weights": sum(int(np.prod(weight.shape)) for weight in model.trainable_weights),
        "compilations": len(emulator.compilations),
        "sums": first.sums,
        "bytes": first.summed_bytes,
        "others": first.hlo.count(" all-reduce(") - first.sums,
    }


def line_of(row: dict[str, Any]) -> str:
    """Returns a row of the table, with a verdict after each count that has a limit."""
    cells = [row["case"], f"{row['weights']:,}", row["library"]]
    for column in _COLUMNS:
        cells.append(f"{round(row[column], 4):,}")
        if column in _LIMITS and row["library"] == "tfdist_ext" and _CASES[row["case"]].has_limits:
            cells[-1] += (
                f" (limit {_LIMITS[column]}: {'met' if row[column] <= _LIMITS[column] else 'MISSED'})"
            )
    return f"| {' | '.join(cells)} |"


def main(arguments: Sequence[str] | None = None) -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--cases", nargs="+", choices=_CASES, default=list(_CASES), help="default: all")
    parser.add_argument("--width", type=int, default=128, help="scales all layers; the limits are for 128")
    parser.add_argument("--batch-size", type=int, help="global batch size (default: 256 or 1,024, by case)")
    parser.add_argument("--output", help="also write the rows to this JSON file")
    options = parser.parse_args(arguments)
    if options.width < 4:
        parser.error("--width must be at least 4")
    if options.batch_size is not None and (options.batch_size < 1 or options.batch_size % _CORES):
        parser.error(f"--batch-size must be a positive multiple of {_CORES}")
    emulator.install(_CORES)
    stock = tf.distribute.TPUStrategy(emulator.resolver())
    exact = tfdist_ext.TPUStrategy(emulator.resolver())
    print(f"Counts per core and step on {_CORES} emulated TPU cores. They do not show speed.")
    print("Only tfdist_ext also gets a partial batch; that of TensorFlow cannot be emulated.")
    header = ["case", "weights", "strategy", *_COLUMNS.values()]
    print(f"\n| {' | '.join(header)} |\n{'|---' * len(header)}|")
    rows = []
    for name in options.cases:
        case = dataclasses.replace(_CASES[name], batch_size=options.batch_size or _CASES[name].batch_size)
        full = _NUM_FULL_BATCHES * case.batch_size
        theirs = measure(case, stock, full, options.width)
        ours = measure(case, exact, full + case.batch_size // 3, options.width)
        for library, counts in {"TensorFlow": theirs, "tfdist_ext": ours}.items():
            rows.append(
                {"case": name, "library": library, **counts, "ratio": counts["bytes"] / theirs["bytes"]}
            )
            print(line_of(rows[-1]), flush=True)
    if options.output:
        write_results(options.output, rows)


if __name__ == "__main__":
    main()
