"""The names of `tf.distribute.cluster_resolver`."""

from tfdist_ext._src.base import lazy

__getattr__, __dir__ = lazy.public_names(__name__, from_tensorflow=None)
