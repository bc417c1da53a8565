"""The names of `tf.distribute.experimental.rpc`."""

from tfdist_ext._src.base import lazy

__getattr__, __dir__ = lazy.public_names(__name__, from_tensorflow=None)
