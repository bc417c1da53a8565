"""Distribution strategies and their helpers."""

from tfdist_ext._src.parameter_server.coordinator import ClusterCoordinator
from tfdist_ext._src.parameter_server.lbfgs.sandblaster import Minimum, SandblasterLBFGS
from tfdist_ext._src.parameter_server.program.delay_compensation import DelayCompensation
from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext._src.parameter_server.update_logs import UpdateLogs
from tfdist_ext._src.synchronous.mirrored import MirroredStrategy
from tfdist_ext._src.synchronous.multi_worker import MultiWorkerMirroredStrategy
from tfdist_ext._src.synchronous.tpu.strategy import TPUStrategy
from tfdist_ext._src.tools.strategies.from_environment import (
    choice_from_environment,
    strategy_from_environment,
)
from tfdist_ext._src.tools.strategies.scaling import ScaledSettings, scaled_settings

__all__ = [
    "ClusterCoordinator",
    "DelayCompensation",
    "Minimum",
    "MirroredStrategy",
    "MultiWorkerMirroredStrategy",
    "ParameterServerStrategy",
    "SandblasterLBFGS",
    "ScaledSettings",
    "TPUStrategy",
    "UpdateLogs",
    "choice_from_environment",
    "scaled_settings",
    "strategy_from_environment",
]
