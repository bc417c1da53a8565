"""Keras layers whose variables are sharded across tasks."""

from tfdist_ext.layers.sharded_embedding import ShardedEmbedding

__all__ = ["ShardedEmbedding"]
