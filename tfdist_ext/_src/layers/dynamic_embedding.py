"""An embedding layer for raw IDs that appear and expire during training."""

from __future__ import annotations

import functools
import numbers
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.layers import dynamic_lookup, dynamic_rows, pooling
from tfdist_ext._src.sharding import disk_table, sparse_gradients, stacked_update
from tfdist_ext._src.sharding.dynamic import index, keys
from tfdist_ext._src.sharding.dynamic.functions import Rules
from tfdist_ext._src.sharding.dynamic.maps import ENTRY_WIDTH, Total
from tfdist_ext._src.sharding.dynamic.table import MAP_NAMES, DynamicTable, Map
from tfdist_ext._src.sharding.ids import look_up
from tfdist_ext._src.sharding.initial_values import InitialValue, TableInitializer
from tfdist_ext._src.sharding.layout import Partitions
from tfdist_ext._src.step.keras import patches
from tfdist_ext._src.step.keras.hooks import hooks_of, is_synchronous, is_tpu

# Larger partitions fill more evenly, and smaller ones are cheaper to evict from and divide better over tasks.
_PARTITION_ROWS = 2048


def partitioned(capacity: int) -> tuple[int, int]:
    """Returns the rows of a table, and its number of partitions."""
    count = max(1, capacity // _PARTITION_ROWS)
    return -(-capacity // count) * count, count


class Division(NamedTuple):
    """How the variables of a layer are divided into tables and partitions.

    Attributes:
        num_rows: All rows.
        partitions: The partitions.
        seeds: One seed, or a column with that of each partition.
        table_rows: The rows of a table, from which an initializer derives its scale.
        stacked: The number of tables if they are a stack, else empty.
    """

    num_rows: int
    partitions: Partitions
    seeds: int | np.ndarray
    table_rows: int
    stacked: Sequence[int] = ()


@keras.saving.register_keras_serializable(package="tfdist_ext")
class DynamicEmbedding(keras.Layer):
    """An embedding that gives each int64 or string ID a row of its own, up to a fixed capacity.

    An ID is counted, and admitted, when an optimizer applies a gradient of its lookup. Until it has a row, it uses a
    shared, trainable fallback row. Evaluation, prediction and a frozen layer change nothing. The initial value of a
    row depends only on the ID and the initializer's seed.

    The table is sharded like that of `ShardedEmbedding`. With synchronous training, results do not depend on the
    number of workers, also when IDs are evicted. The IDs are part of the layer's weights.

    Args:
        capacity: Number of rows. From 4,096, rows form equal partitions to which IDs are hashed, and it is rounded
            up by less than 0.05%. Partitions fill unevenly, so choose 1.2 times the IDs to evict none.
        output_dim: Width of a row.
        min_count: Number of training steps that must contain an ID for it to be admitted. Up to `capacity` IDs are
            counted at a time.
        eviction: Which IDs lose their rows, and their optimizer state, to new ones: "age" for the least recently
            trained, "frequency" for the least often trained. With None, a full table admits no further ID.
        embeddings_initializer: A uniform, normal, variance scaling or scalar constant initializer of Keras.
        mask_zero: Whether ID 0, or the empty string, is padding.
        combiner: See `ShardedEmbedding`.
        num_shards: See `ShardedEmbedding`.
        lazy: See `ShardedEmbedding`.
        shard_over_workers: See `ShardedEmbedding`.
        **kwargs: As for `keras.Layer`.

    Call arguments:
        inputs: Integers or strings of any shape, dense, ragged or sparse; at least two dimensions with a `combiner`.
        weights: With a `combiner`, an optional weight for each ID, in the same structure.
        training: Whether the IDs that this step admits already use their rows instead of the fallback row.

    Output shape: the input shape, without its last axis if there is a `combiner`, + `[output_dim]`.

    Example:
        >>> layer = DynamicEmbedding(1000, 4)
        >>> model = keras.Sequential([keras.Input((), dtype="string"), layer, keras.layers.Dense(1)])
        >>> model.compile("adagrad", "mse")
        >>> _ = model.train_on_batch(tf.constant(["tea", "milk", "tea"]), tf.ones([3]))
        >>> layer.contains(["tea", "rice"]).numpy().tolist()
        [True, False]
        >>> layer.statistics()
        {'capacity': 1000, 'occupied': 2, 'admissions': 2, 'evictions': 0, 'rejections': 0}
    """

    def __init__(
        self,
        capacity: int,
        output_dim: int,
        *,
        min_count: int = 1,
        eviction: str | None = "age",
        embeddings_initializer: Any = "uniform",
        mask_zero: bool = False,
        combiner: str | None = None,
        num_shards: int | None = None,
        lazy: bool = False,
        shard_over_workers: bool = False,
        **kwargs: Any,
    ):
        sizes = {"capacity": capacity, "output_dim": output_dim, "min_count": min_count}
        for name, size in (sizes if num_shards is None else sizes | {"num_shards": num_shards}).items():
            if not isinstance(size, numbers.Integral) or not 0 < size < 2**31 - 2**20:
                raise ValueError(f"Argument `{name}` must be a positive 32-bit integer; received {size!r}.")
        if eviction not in (None, "age", "frequency"):
            raise ValueError(
                f'Argument `eviction` must be "age", "frequency" or None; received {eviction!r}.'
            )
        pooling.check_combiner(combiner)
        super().__init__(**{"autocast": False, **kwargs})
        self.capacity, self.output_dim, self.min_count = map(int, sizes.values())
        self.eviction, self.mask_zero, self.combiner = eviction, mask_zero, combiner
        self.embeddings_initializer = keras.initializers.get(embeddings_initializer)
        self.num_shards, self.lazy, self.shard_over_workers = num_shards, lazy, shard_over_workers
        self.supports_masking, self.supports_jit = mask_zero, False
        patches.install()

    def build(self, input_shape: Any = None) -> None:
        """See `keras.Layer`."""
        if self.built:
            return
        strategy = tf.distribute.get_strategy()
        if is_tpu(strategy) or (hooks_of(strategy) is None and not compat.is_one_device(strategy)):
            raise ValueError(
                f"`DynamicEmbedding` is unsupported under `{type(strategy).__module__}.{type(strategy).__name__}`. "
                "Use a mirrored or parameter server strategy of `tfdist_ext`."
            )
        if is_synchronous(strategy) and strategy.extended.groups.model is not None:
            raise ValueError(
                f"`DynamicEmbedding` is unsupported with {strategy.extended.groups.layout}. Remove it, and pass "
                "`shard_over_workers=True` to the layer or `shard_weights=True` to the strategy."
            )
        index.release_abandoned()
        num_rows, partitions, seed, table_rows, stacked = self._division()
        shape = (num_rows, self.output_dim)
        initial_rows = keys.InitialRows.like(
            self.embeddings_initializer, (table_rows, self.output_dim), tf.as_dtype(self.variable_dtype)
        )

        def sharded(initializer: Any) -> TableInitializer:
            return TableInitializer(initializer, self.num_shards, self.shard_over_workers, partitions)

        def add_map(name: str) -> Map:
            add = functools.partial(self.add_weight, dtype="int64", trainable=False)
            totals = keras.initializers.Constant(np.eye(len(Total), dtype=np.int64)[Total.SEED] * seed)
            return Map(
                add((shape[0], ENTRY_WIDTH), zeros, name=name),
                add((partitions.count, len(Total)), sharded(totals), name=f"{name}_totals"),
            )

        zeros = sharded(keras.initializers.Zeros())
        disk_table.expect_table(InitialValue(zeros, shape, self.variable_dtype, self.name))
        rows = self.add_weight(shape, zeros, name="embeddings", autocast=False)
        self.fallback = self.add_weight((*stacked, self.output_dim), "zeros", name="fallback", autocast=False)
        stacked_update.mark_stackable(self.fallback)
        maps = [add_map(name) for name in MAP_NAMES[: 1 + (self.min_count > 1)]]
        # TensorFlow's checkpoints and SavedModels find variables through attributes.
        self._table_variables = [rows, *tf.nest.flatten(maps)]
        self._table = DynamicTable(
            self.path or self.name,
            rows,
            maps,
            Rules(self.min_count, self.eviction, initial_rows, bool(stacked)),
        )
        (sparse_gradients.mark_lazy if self.lazy else sparse_gradients.mark_summed)(rows)

    def _division(self) -> Division:
        num_rows, count = partitioned(self.capacity)
        return Division(num_rows, Partitions(count), keys.seed_of(self.embeddings_initializer), num_rows)

    @tf.autograph.experimental.do_not_convert
    def call(self, inputs: Any, weights: Any = None, training: bool | None = None) -> Any:
        """Looks up the IDs, and pools their rows if there is a `combiner`."""
        admits = bool(training) and self._table.variable.trainable

        def rows_of(ids: tf.Tensor) -> tf.Tensor:
            return tf.cast(
                dynamic_lookup.rows_of(self._table, self.fallback, ids, admits), self.compute_dtype
            )

        if self.combiner is not None:
            return pooling.pool(rows_of, self._as_ids(inputs), weights, self.combiner, self.mask_zero)
        pooling.check_unweighted(self, weights)
        return look_up(rows_of, self._as_ids(inputs))

    def contains(self, ids: Any) -> tf.Tensor:
        """Returns whether each of a dense tensor of IDs has a row.

        Runs on: every worker if the table is sharded over workers.
        """
        return dynamic_lookup.contains(self._built_table(), self._as_ids(ids))

    def assign(self, ids: Any, vectors: Any) -> None:
        """Sets the rows of IDs, and resets their slots in every optimizer that trains the table.

        IDs without a row are admitted at once, whatever `min_count` is, and may evict others by the table's rule.

        Runs on: every worker, with the same arguments, between steps; only the chief with parameter servers.

        Args:
            ids: A dense tensor of integers or strings. An ID may be repeated with the same vector.
            vectors: An array of shape `ids.shape + [output_dim]`. It is read in chunks, so it may be memory-mapped.

        Raises:
            ValueError: The IDs do not all fit, an ID has two different vectors, or a vector has the wrong shape or is
                not finite. Nothing has changed.

        Example:
            >>> layer = DynamicEmbedding(1000, 2)
            >>> layer.build()
            >>> layer.assign([7, 2**60], [[1.0, 2.0], [3.0, 4.0]])
            >>> layer.remove([7])
            >>> [(ids.tolist(), vectors.tolist()) for ids, vectors in layer.items()]
            [([1152921504606846976], [[3.0, 4.0]])]
        """
        dynamic_rows.assign(self._built_table(), self._as_dense_ids(ids), vectors)

    def remove(self, ids: Any) -> None:
        """Frees the rows of a dense tensor of IDs, and erases their vectors, slots and counts.

        Unknown IDs are ignored. A removed ID counts as an eviction, and training admits it again like a new one.

        Runs on: every worker, with the same arguments, between steps; only the chief with parameter servers.
        """
        dynamic_rows.remove(self._built_table(), self._as_dense_ids(ids))

    def items(self, batch_size: int = 65_536) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yields all int64 IDs that have rows, with their vectors, in batches of at most `batch_size`.

        Strings are not stored. In place of each, its fingerprint `tf.strings.to_hash_bucket_fast(string, 2**63 - 1)`
        is listed, which the layer accepts as the same ID. The order does not depend on the number of tasks.

        Runs on: every worker if the table is sharded over workers. Each gets all batches.
        """
        if not isinstance(batch_size, numbers.Integral) or batch_size < 1:
            raise ValueError(f"Argument `batch_size` must be a positive integer; received {batch_size!r}.")
        return dynamic_rows.items(self._built_table(), batch_size)

    def statistics(self) -> dict[str, int]:
        """Returns `capacity` and `occupied` in rows, and the numbers of `admissions`, `evictions` and `rejections`.

        A rejection is an ID that was due for a row in some step, but found no room.

        Runs on: every worker if the table is sharded over workers.
        """
        return self._built_table().counts_of(np.asarray(self._table.maps[0].totals))[0]

    def _built_table(self) -> DynamicTable:
        if not self.built:
            raise ValueError(f"Layer `{self.name}` is not built. Call it, or its model, on a batch first.")
        return self._table

    def _as_ids(self, inputs: Any) -> Any:
        if isinstance(inputs, (tf.RaggedTensor, tf.SparseTensor)):
            return inputs.with_values(self._as_ids(inputs.values))
        if isinstance(inputs, np.ndarray | np.generic) and inputs.size and inputs.dtype.kind == "f":
            self._check_dtype(tf.as_dtype(inputs.dtype))  # TensorFlow would truncate the values.
        ids = tf.convert_to_tensor(inputs, dtype_hint=tf.int64)
        self._check_dtype(ids.dtype)
        return keys.as_integers(ids)

    def _as_dense_ids(self, inputs: Any) -> tf.Tensor:
        if isinstance(inputs, (tf.RaggedTensor, tf.SparseTensor)):
            raise TypeError(
                f"Argument `ids` must be dense; received a {type(inputs).__name__}. Pass its values."
            )
        return self._as_ids(inputs)

    def _check_dtype(self, dtype: tf.DType) -> None:
        if not (dtype.is_integer or dtype == tf.string):
            raise TypeError(
                f"Layer `{self.name}` takes integer or string IDs; received {dtype.name}, which cannot represent "
                'large IDs. Declare the input as `keras.Input(..., dtype="int64")` or `dtype="string"`.'
            )

    def compute_mask(self, inputs: Any, mask: Any = None) -> Any:
        """Returns which IDs are not padding, or None without `mask_zero` and after pooling."""
        if not self.mask_zero or self.combiner:
            return None
        if isinstance(inputs, keras.KerasTensor):
            return keras.ops.not_equal(inputs, "" if inputs.dtype == "string" else 0)
        return keras.ops.not_equal(self._as_ids(inputs), 0)

    def compute_output_shape(self, input_shape: tuple[int | None, ...]) -> tuple[int | None, ...]:
        """See `keras.Layer`."""
        return (*(input_shape[:-1] if self.combiner else input_shape), self.output_dim)

    def compute_output_spec(
        self, inputs: keras.KerasTensor, weights: Any = None, training: Any = None
    ) -> Any:
        """See `keras.Layer`."""
        self._check_dtype(tf.as_dtype(inputs.dtype))
        shape = self.compute_output_shape(inputs.shape)
        return keras.KerasTensor(shape, self.compute_dtype, ragged=inputs.ragged and len(shape) > 2)

    def get_config(self) -> dict[str, Any]:
        """See `keras.Layer`."""
        return {
            **super().get_config(),
            "capacity": self.capacity,
            "output_dim": self.output_dim,
            "min_count": self.min_count,
            "eviction": self.eviction,
            "embeddings_initializer": keras.initializers.serialize(self.embeddings_initializer),
            "mask_zero": self.mask_zero,
            "combiner": self.combiner,
            "num_shards": self.num_shards,
            "lazy": self.lazy,
            "shard_over_workers": self.shard_over_workers,
        }
