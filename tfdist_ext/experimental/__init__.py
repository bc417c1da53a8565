"""The names of `tf.distribute.experimental`, with this package's implementations where they exist."""

from typing import TYPE_CHECKING

from tfdist_ext._src.base import lazy

if TYPE_CHECKING:
    from tfdist_ext._src.synchronous.experimental import MultiWorkerMirroredStrategy
    from tfdist_ext.experimental import coordinator, partitioners, rpc
    from tfdist_ext.strategies import ParameterServerStrategy

__all__ = ["MultiWorkerMirroredStrategy", "ParameterServerStrategy", "coordinator", "partitioners", "rpc"]
__getattr__, __dir__ = lazy.public_names(__name__, from_tensorflow=None)
