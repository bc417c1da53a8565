"""Trains Keras 3 models on many machines, with the result of one device.

`tfdist_ext` extends `tf.distribute`: write `tfdist_ext.MultiWorkerMirroredStrategy()` where you wrote
`tf.distribute.MultiWorkerMirroredStrategy()` and keep your `model.fit`.

Names are loaded on first use, so that `import tfdist_ext` and the command `tfdist-ext` do not wait for TensorFlow.
"""

from typing import TYPE_CHECKING

from tfdist_ext._src.base import lazy
from tfdist_ext._src.base.package import VERSION as _VERSION
from tfdist_ext._src.tools import startup

if TYPE_CHECKING:
    from tfdist_ext import (
        batch,
        checkpoint,
        cluster,
        cluster_resolver,
        collectives,
        coordinator,
        data,
        diagnostics,
        errors,
        events,
        experimental,
        layers,
        optimizers,
        placement,
        strategies,
        testing,
        update_policies,
    )
    from tfdist_ext._src.collectives.elastic.options import Elastic, EvictStragglers
    from tfdist_ext._src.sharding.worker_layout import Layout
    from tfdist_ext._src.synchronous.pipeline.model import PipelineModel
    from tfdist_ext._src.tools.launch.notebook.launcher import notebook_launcher
    from tfdist_ext._src.tools.memory.estimate import estimate_memory
    from tfdist_ext.collectives import TopK
    from tfdist_ext.errors import (
        AuthenticationError,
        CheckpointCorruptError,
        CheckpointError,
        CheckpointIncompleteError,
        CheckpointMismatchError,
        ClusterSpecError,
        CollectiveError,
        CollectiveTimeoutError,
        ConfigurationMismatchError,
        ParameterServerLostError,
        PeerInputError,
        PeerLostError,
        SignatureMismatchError,
        StartupTimeoutError,
        TaskFailedError,
        TfdistError,
        TPUStepError,
        TPUUnavailableError,
        UnsupportedReleaseError,
        WorkersLostError,
    )
    from tfdist_ext.memory.estimate import MemoryEstimate
    from tfdist_ext.strategies import (
        ClusterCoordinator,
        DelayCompensation,
        MirroredStrategy,
        MultiWorkerMirroredStrategy,
        ParameterServerStrategy,
        SandblasterLBFGS,
        TPUStrategy,
        UpdateLogs,
        choice_from_environment,
        strategy_from_environment,
    )
    from tfdist_ext.update_policies import (
        Asynchronous,
        BoundedStaleness,
        ExponentialStaleness,
        HyperbolicStaleness,
        InverseStaleness,
        Synchronous,
    )

__version__ = _VERSION
__all__ = [
    "Asynchronous",
    "AuthenticationError",
    "BoundedStaleness",
    "CheckpointCorruptError",
    "CheckpointError",
    "CheckpointIncompleteError",
    "CheckpointMismatchError",
    "ClusterCoordinator",
    "ClusterSpecError",
    "CollectiveError",
    "CollectiveTimeoutError",
    "ConfigurationMismatchError",
    "DelayCompensation",
    "Elastic",
    "EvictStragglers",
    "ExponentialStaleness",
    "HyperbolicStaleness",
    "InverseStaleness",
    "Layout",
    "MemoryEstimate",
    "MirroredStrategy",
    "MultiWorkerMirroredStrategy",
    "ParameterServerLostError",
    "ParameterServerStrategy",
    "PeerInputError",
    "PeerLostError",
    "PipelineModel",
    "SandblasterLBFGS",
    "SignatureMismatchError",
    "StartupTimeoutError",
    "Synchronous",
    "TPUStepError",
    "TPUStrategy",
    "TPUUnavailableError",
    "TaskFailedError",
    "TfdistError",
    "TopK",
    "UnsupportedReleaseError",
    "UpdateLogs",
    "WorkersLostError",
    "batch",
    "checkpoint",
    "choice_from_environment",
    "cluster",
    "cluster_resolver",
    "collectives",
    "coordinator",
    "data",
    "diagnostics",
    "errors",
    "estimate_memory",
    "events",
    "experimental",
    "layers",
    "notebook_launcher",
    "optimizers",
    "placement",
    "strategies",
    "strategy_from_environment",
    "testing",
    "update_policies",
]
# Listed here so that `dir` and `hasattr` do not import TensorFlow.
_FROM_TENSORFLOW = """
    CrossDeviceOps DistributedDataset DistributedIterator DistributedValues HierarchicalCopyAllReduce InputContext
    InputOptions InputReplicationMode NcclAllReduce OneDeviceStrategy ReduceOp ReductionToOneDevice ReplicaContext
    RunOptions Server Strategy StrategyExtended experimental_set_strategy get_replica_context get_strategy has_strategy
    in_cross_replica_context
""".split()
__getattr__, __dir__ = lazy.public_names(__name__, _FROM_TENSORFLOW)

startup.install()
