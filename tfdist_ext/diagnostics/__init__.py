"""Diagnoses a run: its time, stragglers and cost, and its equivalence to one device.

Every process collects its own events from the first import. The analysis tools are loaded on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tfdist_ext import lazy

if TYPE_CHECKING:
    from tfdist_ext.diagnostics.callback import RunRecorder as RunRecorder
    from tfdist_ext.diagnostics.equivalence.check import check_equivalence as check_equivalence
    from tfdist_ext.diagnostics.equivalence.report import Difference as Difference
    from tfdist_ext.diagnostics.equivalence.report import EquivalenceReport as EquivalenceReport
    from tfdist_ext.diagnostics.policies.compare import compare_policies as compare_policies
    from tfdist_ext.diagnostics.policies.results import PolicyComparison as PolicyComparison
    from tfdist_ext.diagnostics.policies.run import PolicyRun as PolicyRun
    from tfdist_ext.diagnostics.so_far import find_stragglers as find_stragglers
    from tfdist_ext.diagnostics.so_far import time_split as time_split
    from tfdist_ext.run_records.analysis.run import Run as Run
    from tfdist_ext.run_records.analysis.split import TaskSplit as TaskSplit
    from tfdist_ext.run_records.analysis.split import TimeSplit as TimeSplit
    from tfdist_ext.run_records.analysis.straggler import Straggler as Straggler

_HOMES = {
    "Difference": "equivalence.report",
    "EquivalenceReport": "equivalence.report",
    "PolicyComparison": "policies.results",
    "PolicyRun": "policies.run",
    "Run": ".run_records.analysis.run",
    "RunRecorder": "callback",
    "Straggler": ".run_records.analysis.straggler",
    "TaskSplit": ".run_records.analysis.split",
    "TimeSplit": ".run_records.analysis.split",
    "check_equivalence": "equivalence.check",
    "compare_policies": "policies.compare",
    "find_stragglers": "so_far",
    "time_split": "so_far",
}
__all__ = [*_HOMES]
__getattr__, __dir__ = lazy.public_names(__name__, _HOMES)
