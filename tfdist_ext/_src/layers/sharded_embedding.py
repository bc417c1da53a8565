"""An embedding layer for tables that are too large for one task."""

from __future__ import annotations

from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.layers import pooling
from tfdist_ext._src.sharding import disk_table, ids, sparse_gradients
from tfdist_ext._src.sharding.initial_values import InitialValue, TableInitializer
from tfdist_ext._src.sharding.variable import is_sharded
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.keras import patches
from tfdist_ext._src.step.keras.hooks import hooks_of, is_tpu


@keras.saving.register_keras_serializable(package="tfdist_ext")
class ShardedEmbedding(keras.layers.Embedding, ids.StrictIds):
    """An embedding whose table is split by rows over parameter servers or synchronous workers.

    Only the unique rows that a batch looks up, and their summed gradients, are transferred. Plain SGD and Adagrad
    update only those rows. As in Keras, Adam and momentum update every row unless `lazy` is set.

    Without a strategy it holds the whole table, with the same initial values and the same checkpoints. An evaluator
    task keeps a table of 16 MiB or more on its local disk.

    Args:
        input_dim: Number of rows.
        output_dim: Width of a row.
        num_shards: Number of shards on parameter servers; None for one on each.
        lazy: Whether every optimizer updates only the rows that were looked up, as LazyAdam does. Results then
            differ from Keras: the moments of other rows do not decay. Requires a strategy of this package.
        shard_over_workers: Whether each worker of a `MultiWorkerMirroredStrategy` holds one shard instead of the whole
            table. All workers must then call the layer, and read its weights, together. Regularizers, constraints
            and LoRA on the table are unsupported. The optimizer receives the summed gradient of a repeated ID, as in
            TorchRec, also in a single process.
        combiner: "sum" or "mean" to pool the last axis of padded, ragged or sparse IDs. With `mask_zero=True`, ID 0
            is padding. The mean divides by the sum of the weights, and an empty list gives zeros.
        **kwargs: As for `keras.layers.Embedding`.

    Call arguments:
        inputs: Integers of any shape; at least two dimensions with a `combiner`.
        weights: With a `combiner`, an optional weight for each ID, in the same structure.

    Output shape: the input shape, without its last axis if there is a `combiner`, + `[output_dim]`.

    Example:
        >>> layer = ShardedEmbedding(10, 4)
        >>> tuple(layer(keras.ops.convert_to_tensor([[1, 2, 1]])).shape)
        (1, 3, 4)
        >>> pooled = ShardedEmbedding(10, 4, combiner="mean")
        >>> tuple(pooled(tf.ragged.constant([[1, 2, 1], [7]])).shape)
        (2, 4)
    """

    def __init__(
        self,
        input_dim,
        output_dim,
        *args,
        num_shards: int | None = None,
        lazy: bool = False,
        shard_over_workers: bool = False,
        combiner: str | None = None,
        **kwargs,
    ):
        if num_shards is not None and num_shards < 1:
            raise ValueError(f"Argument `num_shards` must be at least 1, or None; received {num_shards}.")
        pooling.check_combiner(combiner)
        # Keras' constructor builds the layer if it gets `weights`.
        weights = kwargs.pop("weights", None)
        super().__init__(input_dim, output_dim, *args, **kwargs)
        self.num_shards = num_shards
        self.lazy = lazy
        self.shard_over_workers = shard_over_workers
        self.combiner = combiner
        if shard_over_workers and (
            self.embeddings_regularizer or self.embeddings_constraint or self.lora_rank
        ):
            raise ValueError(
                "`embeddings_regularizer`, `embeddings_constraint` and `lora_rank` read the whole table, which is "
                "unsupported with `shard_over_workers=True`. Use `activity_regularizer` or the optimizer's "
                "`weight_decay`."
            )
        if weights is not None:
            self.build()
            self.set_weights(weights if isinstance(weights, list) and len(weights) == 1 else [weights])

    def _table_initializer(self) -> TableInitializer:
        return TableInitializer(self.embeddings_initializer, self.num_shards, self.shard_over_workers)

    def build(self, input_shape=None):
        """See `keras.layers.Layer`."""
        initializer, shape = self._table_initializer(), (self.input_dim, self.output_dim)
        disk_table.expect_table(InitialValue(initializer, shape, self.variable_dtype, self.name))
        with compat.replaced(self, embeddings_initializer=initializer):
            super().build(input_shape)
        if self.shard_over_workers:
            patches.install()
            sparse_gradients.mark_summed(self._embeddings)
        if self.lazy:
            sparse_gradients.mark_lazy(self._embeddings)
            if hooks_of(strategy := tf.distribute.get_strategy()) is None or is_tpu(strategy):
                logging.info(
                    "`lazy` of layer `%s` has no effect on a TPU, or without a tfdist_ext strategy.",
                    self.name,
                )

    def call(self, inputs: Any, weights: Any = None) -> tf.Tensor | tf.RaggedTensor:
        """Looks up the IDs, and pools their rows if there is a `combiner`."""
        return self._pooled(disk_table.lookup_of(self) or super().call, inputs, weights)

    def quantized_call(self, inputs: Any, weights: Any = None) -> tf.Tensor | tf.RaggedTensor:
        """Like `call`, after `quantize`."""
        return self._pooled(super().quantized_call, inputs, weights)

    def _pooled(self, rows_of: pooling.Lookup, inputs: Any, weights: Any) -> tf.Tensor | tf.RaggedTensor:
        # The strategies of this package check IDs themselves, except on an evaluator.
        is_alone = compat.is_one_device(tf.distribute.get_strategy())
        if is_alone and replica_state.current_replica() is None and not is_sharded(self._embeddings):
            inputs = ids.checked(self._embeddings, ids.as_ids(inputs))
        if self.combiner is not None:
            return pooling.pool(rows_of, ids.as_ids(inputs), weights, self.combiner, self.mask_zero)
        pooling.check_unweighted(self, weights)
        return rows_of(inputs)

    def compute_mask(self, inputs: Any, mask: Any = None) -> Any:
        """Returns Keras' mask, or None after pooling."""
        return None if self.combiner else super().compute_mask(inputs, mask)

    def compute_output_shape(self, input_shape: tuple[int | None, ...]) -> tuple[int | None, ...]:
        """See `keras.layers.Layer`."""
        return super().compute_output_shape(input_shape[:-1] if self.combiner else input_shape)

    def compute_output_spec(self, inputs: keras.KerasTensor, weights: Any = None) -> keras.KerasTensor:
        """See `keras.layers.Layer`."""
        spec = super().compute_output_spec(inputs)
        return keras.KerasTensor(spec.shape, spec.dtype) if self.combiner and spec.ndim == 2 else spec

    def get_config(self):
        """See `keras.layers.Layer`."""
        config = {**super().get_config(), "num_shards": self.num_shards, "lazy": self.lazy}
        # Omitted by default, for subclasses whose constructors do not accept them.
        options = {"shard_over_workers": self.shard_over_workers, "combiner": self.combiner}
        return {**config, **{name: value for name, value in options.items() if value}}
