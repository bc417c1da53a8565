"""Logs the plan of a call of `fit`, with what is known only after the restore."""

from __future__ import annotations

import keras
from absl import logging

from tfdist_ext._src.checkpoint.failed_runs import weights_not_finite
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.resume import edits, inexact
from tfdist_ext._src.checkpoint.resume.fit_start import FitStart
from tfdist_ext._src.checkpoint.state.fit_calls import EARLIER_FITS
from tfdist_ext._src.checkpoint.state.input_changes import InputDescription
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors import object_graph


def log(start: FitStart, state: TrainingState, epochs: int) -> None:
    """Reports lost edits, and logs what the call does. Runs on every worker."""
    plan, reason = start.plan, start.plan.reason
    # Without the final state of the previous call, the same code makes other edits.
    if plan.saved and (state.fit == 1 or not object_graph.matches(EARLIER_FITS, state.allow_missing)):
        is_comparable = start.has_lost_new_edits and plan.saved.platform == state.platform
        start.require_exact("weights", inexact.lost_edits(state.step, start.lost_edits) * is_comparable)
    edits.warn_of_lost(start.lost_edits, state.step)
    if start.is_complete and not plan.is_skipped and (restored := start.restored) and plan.saved:
        if plan.saved.stopped and (failure := weights_not_finite(state.model)):
            reason = (
                f"The run that saved step {restored.step} was stopped, and {failure}: the restored model is unusable. "
                f"Remove {restored.path} to resume from an earlier checkpoint."
            )
        elif plan.is_cut_short:
            stopping = [
                one for one in start.callbacks.given if isinstance(one, keras.callbacks.EarlyStopping)
            ]
            if plan.record and plan.record.epochs == epochs and any(one.stopped_epoch for one in stopping):
                reason = f"Resuming: `EarlyStopping` had ended this `fit` at step {restored.step}."
        elif changes := changes_of_input(state, plan.saved):
            reason = (
                f"This `fit` trains nothing, although its input has changed ({changes}): the checkpoint of step "
                f"{restored.step} is the end of these {epochs} epochs. To train on the new input, raise `epochs` or "
                "choose another directory."
            )
    (logging.info if plan.is_routine else logging.warning)("%s", reason)
    for warning in plan.warnings:
        logging.warning("%s", warning)


def changes_of_input(state: TrainingState, saved: SavedState) -> str:
    """Describes how the input differs from that of a checkpoint."""
    if state.position is None or saved.input is None or (description := saved.input.description) is None:
        return ""
    return ", ".join(
        state.position.description.changes_since(InputDescription.from_plain(description)).values()
    )
