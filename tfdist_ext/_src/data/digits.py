"""Which real data needs no network? 1,797 handwritten digits that come with the package."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from tfdist_ext._src.data.digits_file import MAX_PIXEL, NUM_IMAGES, read_digits, rows_of_split

if TYPE_CHECKING:
    import tensorflow as tf


def load_digits(
    split: str = "train",
    batch_size: int | None = None,
    *,
    shuffle_seed: int | None = None,
    data_dir: str | os.PathLike[str] | None = None,
) -> tf.data.Dataset:
    """Opens the bundled handwritten digits; needs no network.

    Runs on: every worker. All workers get the same rows in the same order, and divide each batch by rows.

    Args:
        split: `"train"` (1,437 images) or `"test"` (360 images); the splits are fixed.
        batch_size: Rows of a (global) batch; None leaves single images. The last batch may be smaller.
        shuffle_seed: Shuffles all rows, in another order each epoch; None keeps the order of the source.
        data_dir: If given, TensorFlow Datasets prepares files there and reads the same examples from them. By
            default they are read from memory.

    Returns:
        Dataset of `(image, label)`: float32 `[8, 8, 1]` from 0 to 1 in steps of 1/16 (exact in float32), and
        a scalar int64 label, both with a batch dimension in front if `batch_size` is given.

    Raises:
        ValueError: There is no such split.
    """
    if split not in NUM_IMAGES:
        raise ValueError(f"Argument `split` must be 'train' or 'test'; received {split!r}.")
    import tensorflow as tf

    if data_dir is None:
        # TensorFlow Datasets cannot be imported beside some versions of protobuf, such as Colab's.
        images, labels = read_digits()
        rows = rows_of_split(labels, split)
        dataset = tf.data.Dataset.from_tensor_slices((images[rows], labels[rows]))
    else:
        from tfdist_ext._src.data.uci_digits import UciDigits

        builder = UciDigits(data_dir=data_dir)
        builder.download_and_prepare()
        dataset = builder.as_dataset(split=split, as_supervised=True, shuffle_files=False)
    if shuffle_seed is not None:
        dataset = dataset.shuffle(NUM_IMAGES[split], seed=shuffle_seed)
    if batch_size is not None:
        dataset = dataset.batch(batch_size)
    dataset = dataset.map(lambda image, label: (tf.cast(image, tf.float32) / MAX_PIXEL, label))
    options = tf.data.Options()
    # One small file cannot be divided by files; by rows, the order is one device's.
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.DATA
    return dataset.with_options(options)
