"""How is an embedding table kept that no single parameter server should hold?"""

from __future__ import annotations

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext.parameter_server.variables import mark_lazy


@keras.saving.register_keras_serializable(package="tfdist_ext")
class ShardedEmbedding(keras.layers.Embedding):
    """An embedding whose table is split by rows over the parameter servers.

    Only the unique rows that a batch looks up, and their summed gradients, are transferred. SGD and Adagrad update
    only those rows. As in Keras, Adam and momentum update every row in every step, unless `lazy` is set.

    Without a ParameterServerStrategy, and on an evaluator, it is a `keras.layers.Embedding`.

    Args:
        input_dim: Number of rows.
        output_dim: Width of a row.
        num_shards: Number of shards; None for one on each ps.
        lazy: Whether every optimizer updates only the rows that were looked up, as LazyAdam does. Results then
            differ from Keras: the moments of other rows do not decay.
        **kwargs: As for `keras.layers.Embedding`.

    Input shape: integers of any shape. Output shape: that shape + `[output_dim]`.

    Example:
        >>> layer = ShardedEmbedding(10, 4)
        >>> tuple(layer(keras.ops.convert_to_tensor([[1, 2, 1]])).shape)
        (1, 3, 4)
    """

    def __init__(
        self, input_dim, output_dim, *args, num_shards: int | None = None, lazy: bool = False, **kwargs
    ):
        if num_shards is not None and num_shards < 1:
            raise ValueError(f"Argument `num_shards` must be at least 1, or None; received {num_shards}.")
        super().__init__(input_dim, output_dim, *args, **kwargs)
        self.num_shards = num_shards
        self.lazy = lazy

    def build(self, input_shape=None):
        """See `keras.layers.Layer`."""
        strategy = tf.distribute.get_strategy()
        if isinstance(strategy, ParameterServerStrategy) and not strategy.runs_alone:
            number = self.num_shards or strategy.num_ps
            partitioner = tf.distribute.experimental.partitioners.FixedShardsPartitioner(number)
            with strategy.extended.placer.splitting_by(partitioner):
                super().build(input_shape)
        else:
            super().build(input_shape)
            if self.lazy:
                logging.info(
                    "`lazy` of layer `%s` has no effect without a ParameterServerStrategy.", self.name
                )
        if self.lazy:
            mark_lazy(self._embeddings)

    def get_config(self):
        """See `keras.layers.Layer`."""
        return {**super().get_config(), "num_shards": self.num_shards, "lazy": self.lazy}
