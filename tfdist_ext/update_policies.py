"""Update policies, which control staleness and quorum in parameter server training."""

from tfdist_ext._src.parameter_server.update_policies.clocks import FreeRule
from tfdist_ext._src.parameter_server.update_policies.damping import (
    ExponentialStaleness,
    HyperbolicStaleness,
    InverseStaleness,
)
from tfdist_ext._src.parameter_server.update_policies.exceptions import TooFewWorkers
from tfdist_ext._src.parameter_server.update_policies.leases import Leases
from tfdist_ext._src.parameter_server.update_policies.policies import (
    Asynchronous,
    BoundedStaleness,
    Synchronous,
)
from tfdist_ext._src.parameter_server.update_policies.records import Batch
from tfdist_ext._src.parameter_server.update_policies.rule import Choice, Drop, Policy, Rule
from tfdist_ext._src.parameter_server.update_policies.state import PushRecord, State, Status
from tfdist_ext._src.parameter_server.update_policies.statistics import WorkerStatistics

__all__ = [
    "Asynchronous",
    "Batch",
    "BoundedStaleness",
    "Choice",
    "Drop",
    "ExponentialStaleness",
    "FreeRule",
    "HyperbolicStaleness",
    "InverseStaleness",
    "Leases",
    "Policy",
    "PushRecord",
    "Rule",
    "State",
    "Status",
    "Synchronous",
    "TooFewWorkers",
    "WorkerStatistics",
]
