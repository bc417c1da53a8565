"""How do I train Keras 3 models on many machines, and trust the result?

`tfdist_ext` extends `tf.distribute`: write `tfdist_ext.MultiWorkerMirroredStrategy()` where you wrote
`tf.distribute.MultiWorkerMirroredStrategy()` and keep your `model.fit`.

Everything here is loaded when it is first used, so that `import tfdist_ext` and the shell command
`tfdist-ext` do not wait for TensorFlow.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tfdist_ext import after_import, builds, keras_import, lazy
from tfdist_ext.run_records.recording import listener

if TYPE_CHECKING:
    from tfdist_ext import batch as batch
    from tfdist_ext import checkpoint as checkpoint
    from tfdist_ext import cluster as cluster
    from tfdist_ext import cluster_resolver as cluster_resolver
    from tfdist_ext import collectives as collectives
    from tfdist_ext import coordinator as coordinator
    from tfdist_ext import data as data
    from tfdist_ext import diagnostics as diagnostics
    from tfdist_ext import errors as errors
    from tfdist_ext import events as events
    from tfdist_ext import experimental as experimental
    from tfdist_ext import layers as layers
    from tfdist_ext import optimizers as optimizers
    from tfdist_ext import placement as placement
    from tfdist_ext import strategies as strategies
    from tfdist_ext import testing as testing
    from tfdist_ext import transport as transport
    from tfdist_ext import update_policies as update_policies
    from tfdist_ext.collectives import TopK as TopK
    from tfdist_ext.elastic.options import Elastic as Elastic
    from tfdist_ext.elastic.options import EvictStragglers as EvictStragglers
    from tfdist_ext.errors import AuthenticationError as AuthenticationError
    from tfdist_ext.errors import CheckpointCorruptError as CheckpointCorruptError
    from tfdist_ext.errors import CheckpointError as CheckpointError
    from tfdist_ext.errors import CheckpointIncompleteError as CheckpointIncompleteError
    from tfdist_ext.errors import CheckpointMismatchError as CheckpointMismatchError
    from tfdist_ext.errors import ClusterSpecError as ClusterSpecError
    from tfdist_ext.errors import CollectiveError as CollectiveError
    from tfdist_ext.errors import CollectiveTimeoutError as CollectiveTimeoutError
    from tfdist_ext.errors import ConfigurationMismatchError as ConfigurationMismatchError
    from tfdist_ext.errors import ParameterServerLostError as ParameterServerLostError
    from tfdist_ext.errors import PeerInputError as PeerInputError
    from tfdist_ext.errors import PeerLostError as PeerLostError
    from tfdist_ext.errors import SignatureMismatchError as SignatureMismatchError
    from tfdist_ext.errors import StartupTimeoutError as StartupTimeoutError
    from tfdist_ext.errors import TaskFailedError as TaskFailedError
    from tfdist_ext.errors import TfdistError as TfdistError
    from tfdist_ext.errors import TPUStepError as TPUStepError
    from tfdist_ext.errors import TPUUnavailableError as TPUUnavailableError
    from tfdist_ext.errors import UnsupportedReleaseError as UnsupportedReleaseError
    from tfdist_ext.errors import WorkersLostError as WorkersLostError
    from tfdist_ext.launch.notebook.launcher import notebook_launcher as notebook_launcher
    from tfdist_ext.memory.estimate import MemoryEstimate as MemoryEstimate
    from tfdist_ext.memory.estimate import estimate_memory as estimate_memory
    from tfdist_ext.sharding.worker_layout import Layout as Layout
    from tfdist_ext.strategies import ClusterCoordinator as ClusterCoordinator
    from tfdist_ext.strategies import DelayCompensation as DelayCompensation
    from tfdist_ext.strategies import MirroredStrategy as MirroredStrategy
    from tfdist_ext.strategies import MultiWorkerMirroredStrategy as MultiWorkerMirroredStrategy
    from tfdist_ext.strategies import ParameterServerStrategy as ParameterServerStrategy
    from tfdist_ext.strategies import SandblasterLBFGS as SandblasterLBFGS
    from tfdist_ext.strategies import TPUStrategy as TPUStrategy
    from tfdist_ext.strategies import UpdateLogs as UpdateLogs
    from tfdist_ext.strategies import choice_from_environment as choice_from_environment
    from tfdist_ext.strategies import strategy_from_environment as strategy_from_environment
    from tfdist_ext.synchronous.pipeline.model import PipelineModel as PipelineModel
    from tfdist_ext.update_policies import Asynchronous as Asynchronous
    from tfdist_ext.update_policies import BoundedStaleness as BoundedStaleness
    from tfdist_ext.update_policies import ExponentialStaleness as ExponentialStaleness
    from tfdist_ext.update_policies import HyperbolicStaleness as HyperbolicStaleness
    from tfdist_ext.update_policies import InverseStaleness as InverseStaleness
    from tfdist_ext.update_policies import Synchronous as Synchronous

__version__ = "0.6.0"

_ERRORS = """
    AuthenticationError CheckpointCorruptError CheckpointError CheckpointIncompleteError CheckpointMismatchError
    ClusterSpecError CollectiveError CollectiveTimeoutError ConfigurationMismatchError ParameterServerLostError
    PeerInputError PeerLostError SignatureMismatchError StartupTimeoutError TaskFailedError TfdistError
    TPUStepError TPUUnavailableError UnsupportedReleaseError WorkersLostError
"""
_STRATEGIES = """
    ClusterCoordinator DelayCompensation MirroredStrategy MultiWorkerMirroredStrategy ParameterServerStrategy
    SandblasterLBFGS TPUStrategy UpdateLogs choice_from_environment strategy_from_environment
"""
_POLICIES = """
    Asynchronous BoundedStaleness ExponentialStaleness HyperbolicStaleness InverseStaleness Synchronous
"""
_MODULES = """
    batch cluster_resolver coordinator experimental
    checkpoint cluster collectives data diagnostics errors events layers optimizers placement strategies testing
    transport update_policies
"""
_HOMES = {
    **dict.fromkeys(_MODULES.split(), lazy.MODULE),
    **dict.fromkeys(_ERRORS.split(), "errors"),
    **dict.fromkeys(_STRATEGIES.split(), "strategies"),
    **dict.fromkeys(_POLICIES.split(), "update_policies"),
    **dict.fromkeys(["MemoryEstimate", "estimate_memory"], "memory.estimate"),
    **dict.fromkeys(["Elastic", "EvictStragglers"], "elastic.options"),
    "Layout": "sharding.worker_layout",
    "PipelineModel": "synchronous.pipeline.model",
    "TopK": "collectives",
    "notebook_launcher": "launch.notebook.launcher",
}
__all__ = sorted(_HOMES)
# Listed here so that `dir` and `hasattr` do not import TensorFlow.
_FROM_TENSORFLOW = """
    CrossDeviceOps DistributedDataset DistributedIterator DistributedValues HierarchicalCopyAllReduce InputContext
    InputOptions InputReplicationMode NcclAllReduce OneDeviceStrategy ReduceOp ReductionToOneDevice ReplicaContext
    RunOptions Server Strategy StrategyExtended experimental_set_strategy get_replica_context get_strategy has_strategy
    in_cross_replica_context
""".split()
_load, _own_names = lazy.public_names(__name__, _HOMES)
_load_from_tensorflow, _ = lazy.distribute_names(__name__, {})

listener.listen()


def __dir__() -> list[str]:
    return [*_own_names(), *_FROM_TENSORFLOW]


def _protect_downloads(keras: object) -> None:
    from tfdist_ext.cluster import downloads

    downloads.install_in_a_cluster()


def _answer_liveness_probes(keras: object) -> None:
    from tfdist_ext.cluster import liveness

    liveness.start()


def __getattr__(name: str) -> Any:
    """Loads a public name when it is first used (PEP 562)."""
    try:
        return _load_from_tensorflow(name) if name in _FROM_TENSORFLOW else _load(name)
    except ModuleNotFoundError as error:
        if error.name != "tensorflow":
            raise
        raise ModuleNotFoundError(f"`tfdist_ext.{name}`: {builds.MISSING}", name=error.name) from None


after_import.call("keras.distribution", keras_import.prepare_distribution)
after_import.call("keras", _protect_downloads)
after_import.call("keras", _answer_liveness_probes)
