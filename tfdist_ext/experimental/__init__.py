"""The names of `tf.distribute.experimental`, with this package's implementations where they exist."""

from tfdist_ext import lazy

__getattr__, __dir__ = lazy.distribute_names(
    __name__,
    {
        "MultiWorkerMirroredStrategy": "experimental.multi_worker:MultiWorkerMirroredStrategy",
        "ParameterServerStrategy": "strategies:ParameterServerStrategy",
        "coordinator": "experimental.coordinator:",
        "partitioners": "experimental.partitioners:",
        "rpc": "experimental.rpc:",
    },
)
