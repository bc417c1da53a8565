"""Reads and changes the runtime settings that TensorFlow does not expose."""

from __future__ import annotations

import tensorflow as tf
from tensorflow.python.eager import context as eager_context
from tensorflow.python.util import _pywrap_util_port


def uses_onednn() -> bool:
    """Returns whether this process uses oneDNN kernels. The default depends on the processor."""
    return bool(_pywrap_util_port.IsMklEnabled())


def stop_idle_threads_from_spinning() -> None:
    """Makes TensorFlow's threads sleep as soon as they have no work. It has no effect once TensorFlow has started."""
    context = eager_context.context()
    if not context._initialized:
        config = tf.compat.v1.ConfigProto()
        config.MergeFrom(context._config or tf.compat.v1.ConfigProto())
        config.experimental.disable_thread_spinning = True
        context._config = config


def requested_bytes_per_pack(strategy: tf.distribute.Strategy) -> int:
    """Returns the `bytes_per_pack` of a strategy's communication options; 0 if the program did not set it."""
    options = getattr(strategy.extended, "_communication_options", None)
    return 0 if options is None else options.bytes_per_pack
