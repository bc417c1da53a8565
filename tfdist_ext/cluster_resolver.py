"""The names of `tf.distribute.cluster_resolver`."""

from tfdist_ext import lazy

__getattr__, __dir__ = lazy.distribute_names(__name__, {})
