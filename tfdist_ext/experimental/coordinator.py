"""The names of `tf.distribute.experimental.coordinator`, with this package's implementations where they exist."""

from typing import TYPE_CHECKING

from tfdist_ext._src.base import lazy

if TYPE_CHECKING:
    from tfdist_ext._src.parameter_server.coordinator import ClusterCoordinator, RemoteValue

__all__ = ["ClusterCoordinator", "RemoteValue"]
__getattr__, __dir__ = lazy.public_names(__name__, from_tensorflow=None)
