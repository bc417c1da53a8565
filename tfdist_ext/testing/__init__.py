"""Tools for testing distributed programs and injecting faults.

`WorkerPool` runs functions on reusable worker processes, and `start_processes` starts a separate group for a test that
kills or stops one. `check_update_policy` tests a custom update policy against simulated workers. `lab` simulates hosts
and network partitions. Importing this package does not import TensorFlow. Worker processes are forked, which requires
Linux.
"""

from tfdist_ext._src.tools.testing.ledger_chaos import LedgerChaos, PolicyConformanceError
from tfdist_ext._src.tools.testing.outcomes import Failure, Outcome, WorkerJobError, WorkerJobTimeout
from tfdist_ext._src.tools.testing.policy_conformance import check_update_policy
from tfdist_ext._src.tools.testing.worker_group import WorkerGroup, start_group, start_processes
from tfdist_ext._src.tools.testing.worker_pool import WorkerPool

__all__ = [
    "Failure",
    "LedgerChaos",
    "Outcome",
    "PolicyConformanceError",
    "WorkerGroup",
    "WorkerJobError",
    "WorkerJobTimeout",
    "WorkerPool",
    "check_update_policy",
    "start_group",
    "start_processes",
]
