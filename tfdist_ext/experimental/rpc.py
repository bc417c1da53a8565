"""The names of `tf.distribute.experimental.rpc`."""

from tfdist_ext import lazy

__getattr__, __dir__ = lazy.distribute_names(__name__, {})
