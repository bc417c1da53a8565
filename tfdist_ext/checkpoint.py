"""Checkpoints of the full training state, for fault-tolerant training and exact resume."""

from typing import TYPE_CHECKING

from tfdist_ext._src.base import lazy

if TYPE_CHECKING:
    from tfdist_ext._src.checkpoint.export.exporting import export_model
    from tfdist_ext._src.checkpoint.export.vocabularies import read_vocabularies
    from tfdist_ext._src.checkpoint.manager import TrainingCheckpointManager
    from tfdist_ext._src.checkpoint.policies.keep_policies import BestN, LatestN
    from tfdist_ext._src.checkpoint.policies.save_policies import EverySeconds, EverySteps, OverheadBudget
    from tfdist_ext._src.checkpoint.state.training_state import TrainingState
    from tfdist_ext._src.checkpoint.verify.resume_check import (
        ResumeReport,
        assert_resumes_exactly,
        verify_resume,
    )
    from tfdist_ext._src.checkpoint.warm.loading import warm_start
    from tfdist_ext._src.checkpoint.warm.report import WarmStartReport

__all__ = [
    "BestN",
    "EverySeconds",
    "EverySteps",
    "LatestN",
    "OverheadBudget",
    "ResumeReport",
    "TrainingCheckpointManager",
    "TrainingState",
    "WarmStartReport",
    "assert_resumes_exactly",
    "export_model",
    "read_vocabularies",
    "verify_resume",
    "warm_start",
]
__getattr__, __dir__ = lazy.public_names(__name__)
