"""Diagnoses a run: its time, stragglers and cost, and its equivalence to one device."""

from typing import TYPE_CHECKING

from tfdist_ext._src.base import lazy

if TYPE_CHECKING:
    from tfdist_ext._src.cluster.run_records.analysis.run import Run
    from tfdist_ext._src.cluster.run_records.analysis.split import TaskSplit, TimeSplit
    from tfdist_ext._src.cluster.run_records.analysis.straggler import Straggler
    from tfdist_ext._src.tools.diagnostics.callback import RunRecorder
    from tfdist_ext._src.tools.diagnostics.equivalence.check import check_equivalence
    from tfdist_ext._src.tools.diagnostics.equivalence.report import Difference, EquivalenceReport
    from tfdist_ext._src.tools.diagnostics.policies.compare import compare_policies
    from tfdist_ext._src.tools.diagnostics.policies.results import PolicyComparison
    from tfdist_ext._src.tools.diagnostics.policies.run import PolicyRun
    from tfdist_ext._src.tools.diagnostics.so_far import find_stragglers, time_split

__all__ = [
    "Difference",
    "EquivalenceReport",
    "PolicyComparison",
    "PolicyRun",
    "Run",
    "RunRecorder",
    "Straggler",
    "TaskSplit",
    "TimeSplit",
    "check_equivalence",
    "compare_policies",
    "find_stragglers",
    "time_split",
]
__getattr__, __dir__ = lazy.public_names(__name__)
