"""The multi-worker strategy with the constructor of its `tf.distribute.experimental` counterpart."""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext._src.synchronous import multi_worker

_AUTO = tf.distribute.experimental.CommunicationImplementation.AUTO


class MultiWorkerMirroredStrategy(multi_worker.MultiWorkerMirroredStrategy):
    """`tfdist_ext.MultiWorkerMirroredStrategy` with TensorFlow's older arguments.

    Args:
        communication: The collective implementation.
        cluster_resolver: The cluster, or None to read it from the environment.
    """

    def __init__(
        self,
        communication: tf.distribute.experimental.CommunicationImplementation = _AUTO,
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None = None,
    ) -> None:
        options = tf.distribute.experimental.CommunicationOptions(implementation=communication)
        super().__init__(cluster_resolver, options)
