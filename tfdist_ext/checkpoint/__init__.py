"""Checkpoints of the full training state, for fault-tolerant training and exact resume.

Loaded when first used: the command that lists checkpoints does not wait for TensorFlow.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tfdist_ext import lazy

if TYPE_CHECKING:
    from tfdist_ext.checkpoint.export.exporting import export_model as export_model
    from tfdist_ext.checkpoint.export.vocabularies import read_vocabularies as read_vocabularies
    from tfdist_ext.checkpoint.manager import TrainingCheckpointManager as TrainingCheckpointManager
    from tfdist_ext.checkpoint.policies.keep_policies import BestN as BestN
    from tfdist_ext.checkpoint.policies.keep_policies import LatestN as LatestN
    from tfdist_ext.checkpoint.policies.save_policies import EverySeconds as EverySeconds
    from tfdist_ext.checkpoint.policies.save_policies import EverySteps as EverySteps
    from tfdist_ext.checkpoint.policies.save_policies import OverheadBudget as OverheadBudget
    from tfdist_ext.checkpoint.state.training_state import TrainingState as TrainingState
    from tfdist_ext.checkpoint.verify.resume_check import ResumeReport as ResumeReport
    from tfdist_ext.checkpoint.verify.resume_check import assert_resumes_exactly as assert_resumes_exactly
    from tfdist_ext.checkpoint.verify.resume_check import verify_resume as verify_resume
    from tfdist_ext.checkpoint.warm.loading import warm_start as warm_start
    from tfdist_ext.checkpoint.warm.report import WarmStartReport as WarmStartReport

_HOMES = {
    "BestN": "policies.keep_policies",
    "EverySeconds": "policies.save_policies",
    "EverySteps": "policies.save_policies",
    "LatestN": "policies.keep_policies",
    "OverheadBudget": "policies.save_policies",
    "ResumeReport": "verify.resume_check",
    "TrainingCheckpointManager": "manager",
    "TrainingState": "state.training_state",
    "WarmStartReport": "warm.report",
    "assert_resumes_exactly": "verify.resume_check",
    "export_model": "export.exporting",
    "read_vocabularies": "export.vocabularies",
    "verify_resume": "verify.resume_check",
    "warm_start": "warm.loading",
}
__all__ = [*_HOMES]
__getattr__, __dir__ = lazy.public_names(__name__, _HOMES)
