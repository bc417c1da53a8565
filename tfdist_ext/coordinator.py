"""The names of `tf.distribute.coordinator`, with this package's implementations where they exist."""

from tfdist_ext import lazy

__getattr__, __dir__ = lazy.distribute_names(
    __name__,
    {
        "ClusterCoordinator": "parameter_server.coordinator:ClusterCoordinator",
        "RemoteValue": "parameter_server.coordinator:RemoteValue",
        "experimental_get_current_worker_index": "parameter_server.coordinator:current_worker_index",
    },
)
