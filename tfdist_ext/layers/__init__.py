"""Keras layers whose variables are sharded across tasks."""

from tfdist_ext.layers.collection.configs import FeatureConfig, TableConfig
from tfdist_ext.layers.collection.layer import EmbeddingCollection
from tfdist_ext.layers.dynamic_embedding import DynamicEmbedding
from tfdist_ext.layers.sharded_embedding import ShardedEmbedding
from tfdist_ext.layers.tensor_parallel import (
    ColumnParallelDense,
    HeadParallelAttention,
    RowParallelDense,
    VocabularyParallelEmbedding,
)

__all__ = [
    "ColumnParallelDense",
    "DynamicEmbedding",
    "EmbeddingCollection",
    "FeatureConfig",
    "HeadParallelAttention",
    "RowParallelDense",
    "ShardedEmbedding",
    "TableConfig",
    "VocabularyParallelEmbedding",
]
