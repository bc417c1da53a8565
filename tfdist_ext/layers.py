"""Keras layers whose variables are sharded across tasks."""

from tfdist_ext._src.layers.collection.configs import FeatureConfig, TableConfig
from tfdist_ext._src.layers.collection.layer import EmbeddingCollection
from tfdist_ext._src.layers.dynamic_embedding import DynamicEmbedding
from tfdist_ext._src.layers.sharded_embedding import ShardedEmbedding
from tfdist_ext._src.layers.tensor_parallel import (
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
