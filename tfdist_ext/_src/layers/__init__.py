"""Keras layers whose variables are sharded across tasks. Importing one registers all of them with Keras."""

from tfdist_ext._src.layers import dynamic_embedding, sharded_embedding, tensor_parallel  # noqa: F401
from tfdist_ext._src.layers.collection import layer  # noqa: F401
