"""The names of `tf.distribute.experimental.coordinator`, with this package's implementations where they exist."""

from tfdist_ext import lazy

__getattr__, __dir__ = lazy.distribute_names(
    __name__,
    {
        "ClusterCoordinator": "parameter_server.coordinator:ClusterCoordinator",
        "RemoteValue": "parameter_server.coordinator:RemoteValue",
    },
)
