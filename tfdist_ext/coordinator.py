"""The names of `tf.distribute.coordinator`, with this package's implementations where they exist."""

from typing import TYPE_CHECKING

from tfdist_ext._src.base import lazy

if TYPE_CHECKING:
    from tfdist_ext._src.parameter_server.coordinator import ClusterCoordinator, RemoteValue
    from tfdist_ext._src.parameter_server.coordinator import (
        current_worker_index as experimental_get_current_worker_index,
    )

__all__ = ["ClusterCoordinator", "RemoteValue", "experimental_get_current_worker_index"]
__getattr__, __dir__ = lazy.public_names(__name__, from_tensorflow=None)
