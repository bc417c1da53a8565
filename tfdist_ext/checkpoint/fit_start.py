"""Brings a call of `fit` to the epoch and step of a restored checkpoint, or to its end if it had finished."""

from __future__ import annotations

import contextlib
import copy
import functools
from collections.abc import Callable, Sequence
from typing import Any

import keras
from absl import logging

from tfdist_ext import compat
from tfdist_ext.checkpoint import edits, restoring
from tfdist_ext.checkpoint.failed_runs import weights_not_finite
from tfdist_ext.checkpoint.resuming import FitStart
from tfdist_ext.checkpoint.state import early_checks, log_files, resumed_input
from tfdist_ext.checkpoint.state.epoch_reading import EpochReading, read_reproducibly
from tfdist_ext.checkpoint.state.held_state import HeldState
from tfdist_ext.checkpoint.state.input_changes import InputDescription
from tfdist_ext.checkpoint.state.training_state import TrainingState
from tfdist_ext.checkpoint.workers.participants import Participants


class Start:
    """The start of one call. Runs on every worker.

    Args:
        state: The training state, into which `found.restored` was restored.
        participants: The workers.
        found: What the directory holds for this call.
        epochs: The argument of `fit`.
        continue_stopped: Whether to continue a run that a callback had stopped.
        pending: What the script had done to the model before the call.

    Attributes:
        restored: The checkpoint of this call, for as long as it is needed; or None.
        record: The record of this call from before the restart, or None.
        is_complete: Whether the call had finished, so that it runs no epoch.
        lost_edits: The paths of the weights whose edits the restore has discarded.
    """

    def __init__(
        self,
        state: TrainingState,
        participants: Participants,
        found: FitStart,
        epochs: int,
        continue_stopped: bool,
        pending: edits.Edits,
    ):
        self._state, self._participants, self._epochs = state, participants, epochs
        self.restored, self.record, self._is_skipped = found.restored, found.record, found.is_skipped
        self._warnings = found.warnings
        self._model: keras.Model = state.model
        self._python: dict[str, Any] = {} if found.restored is None else found.restored.python
        self._stopped_metrics: list[Any] | None = None
        if continue_stopped and not found.is_skipped and self._python.get("stopped"):
            self._undo_stop()
        self.is_complete = found.is_skipped or bool(
            self._python and (self._python["stopped"] or self._python["epoch"] >= epochs)
        )
        self.lost_edits: list[str] = []
        self._extends = self.record is not None and not self.is_complete
        self._pending, self._keeps_edits = pending, found.is_explicit and pending.is_edited
        if found.is_explicit:
            pending.keep()
        self._held: HeldState | None = None
        self._dataset: Any = None
        self._log_files = contextlib.ExitStack()
        self._hide_metrics: Callable[[], None] | None = None

    def _undo_stop(self) -> None:
        """Makes the checkpoint of a stopped run look like one that was saved at the step of the stop."""
        python = self._python = {**self._python, "stopped": False}
        if (stop := python.get("stopped_within")) is not None:
            python |= {"epoch": python["epoch"] - 1, "batch": stop["batch"], "within": True}
            python |= {"callbacks": copy.deepcopy(python["callbacks"]), "log_files": stop["log_files"]}
            history = python["callbacks"].get("History", {}).get("state", {})
            for values in (history.get("epoch", []), *history.get("history", {}).values()):
                del values[-1:]
            self._stopped_metrics = stop["metrics"]

    def before_callbacks(self, callbacks: Sequence[keras.callbacks.Callback], dataset: Any) -> None:
        """Protects what was restored from `on_train_begin`.

        Args:
            callbacks: Of the call.
            dataset: What the call iterates over.
        """
        assert self._state.position is not None
        saved_input = None if self._is_skipped else self._python.get("input")
        self._dataset = read_reproducibly(self._state.position, dataset, saved_input)
        if self.restored is not None:
            if self._extends and not self._keeps_edits:
                restoring.restore_edited_end(self._state, self.restored)
                self._pending.callbacks_begin()
            # Edits that only the chief has made are broadcast after the callbacks.
            self._held = HeldState(self._state, with_weights=not self._keeps_edits)
        if self.restored is not None or self.is_complete:
            saved = self._python.get("log_files")
            self._log_files.enter_context(log_files.resuming(callbacks, saved, rewinds=not self.is_complete))

    def after_callbacks(self, reading: EpochReading) -> None:
        """Sets the first epoch and step."""
        self._log_files.close()
        dataset, self._dataset = self._dataset, None
        if self.restored is not None:
            self._pending.callbacks_end()
            for note in self._put_back():
                logging.warning("Restored step %d, but: %s.", self.restored.step, note)
        if not self._keeps_edits:
            self.lost_edits = self._pending.resolve(self._python or None, extends=self._extends)
        if self.is_complete:
            self._held = HeldState(self._state) if self._keeps_edits and "after_end" in self._python else None
            self._skip_epochs(dataset)
            return
        has_epochs = compat.initial_epoch_argument(self._model) < self._epochs
        early_checks.before_training(self._state, will_save=has_epochs)
        reading.on_first_step = functools.partial(early_checks.after_first_step, self._state, will_save=True)
        if self.restored is not None:
            self._resume(reading, dataset)

    def restore_end(self) -> None:
        """Undoes what the end of a call that had finished has done a second time."""
        if self.is_complete and self.restored is not None:
            restoring.restore_end(self._state, self.restored)
            if self._held is not None:
                self._held.put_variables_back()
                self._held = None

    def release(self, reading: EpochReading) -> None:
        """Frees the files that were sent to this worker, unless the end of the call needs them."""
        if not self.is_complete:
            self.restored, self._python = None, self._python if reading.on_begin else {}

    def _put_back(self) -> list[str]:
        assert self._held is not None and self._state.callbacks is not None
        held, self._held = self._held, None
        held.put_back()
        return self._state.callbacks.load(copy.deepcopy(self._python["callbacks"]) or {})

    def _skip_epochs(self, dataset: Any) -> None:
        state, position, record = self._state, self._state.position, self.record
        assert position is not None
        # Keras runs no epoch whose number is not below `epochs`.
        compat.set_first_epoch(self._model, self._epochs)
        passes = [] if record is None else record.passes
        if self.restored is not None:
            self.restored.go_to_input(position)
            if state.fit_input is not None:
                state.fit_input.load(self._python.get("fit_input"), None)
            if record is None:
                passes = ((self._python["input"] or {}).get("asked") or [])[position.num_opened :]
        position.skip_fit(dataset, passes, may_postpone=state.calls.ahead is None and state.fit_input is None)
        self._model.stop_training = record.is_stopped if record else self._python.get("stopped", False)
        if record is not None and not self._python.get("callbacks"):
            self._model.history.epoch, self._model.history.history = copy.deepcopy(record.history)

    def explain(self) -> None:
        """Logs which edits are lost, and why a call trains nothing."""
        edits.warn_of_lost(self.lost_edits, self._state.step)
        for warning in self._warnings:
            logging.warning("%s", warning)
        if self.is_complete and not self._is_skipped:
            self._explain_end()

    def _explain_end(self) -> None:
        assert self.restored is not None
        python, step = self._python, self.restored.step
        if python["stopped"] and (reason := weights_not_finite(self._model)):
            logging.warning(
                "The run that saved step %d was stopped, and %s: the restored model is unusable. Remove %s to "
                "resume from an earlier checkpoint.",
                step, reason, self.restored.path,
            )  # fmt: skip
        elif python["stopped"] and python["epoch"] - bool(python.get("stopped_within")) < self._epochs:
            if self._stopped_early():
                return
            logging.warning(
                "A callback stopped this `fit` at step %d, in epoch %d of %d, so it trains no further. To continue "
                "it, pass `keras_callback(continue_stopped=True)`.",
                step, python["epoch"], self._epochs,
            )  # fmt: skip
        elif changes := self.changes_of_input():
            logging.warning(
                "This `fit` trains nothing, although its input has changed (%s): the checkpoint of step %d is the end "
                "of these %d epochs. To train on the new input, raise `epochs` or choose another directory.",
                changes, step, self._epochs,
            )  # fmt: skip
        else:
            logging.warning(
                "The checkpoint of step %d is the end of these %d epochs: nothing is left to train in this `fit`. "
                "If it is the last one, raise `epochs` or choose another directory for a new run.",
                step, self._epochs,
            )  # fmt: skip

    def changes_of_input(self) -> str:
        """Describes how the input differs from that of the restored checkpoint."""
        assert self._state.position is not None
        if (saved := (self._python["input"] or {}).get("description")) is None:
            return ""
        return ", ".join(
            self._state.position.description.changes_since(InputDescription.from_plain(saved)).values()
        )

    def _stopped_early(self) -> bool:
        """Returns whether `EarlyStopping` ended a call with these arguments, which is then simply finished."""
        assert self._state.callbacks is not None
        return (
            self.record is not None
            and self.record.epochs == self._epochs
            and any(
                isinstance(callback, keras.callbacks.EarlyStopping) and callback.stopped_epoch
                for callback in self._state.callbacks.given
            )
        )

    def _resume(self, reading: EpochReading, dataset: Any) -> None:
        state, python = self._state, self._python
        assert self.restored is not None and state.position is not None
        compat.set_first_epoch(self._model, python["epoch"])
        if python["input"] is None:
            return
        is_python = state.fit_input is not None and state.fit_input.is_python
        resumed = resumed_input.adapted(
            python, state.position, dataset, self._participants, is_verified=is_python
        )
        if state.fit_input is not None:
            state.fit_input.load(python.get("fit_input"), resumed)
        self.restored.go_to_input(state.position, resumed)
        reading.first_step, reading.batches_of_pass = resumed.first_step, resumed.batches_of_pass
        reading.doubts_length = resumed.doubts_length
        if not python["batch"]:
            return
        if self._stopped_metrics is not None:
            for variable, value in zip(self._model.metrics_variables, self._stopped_metrics, strict=False):
                variable.assign(value)
        self._held = HeldState(state)
        reading.on_begin = lambda: self._begin_within_epoch(reading, resumed)

    def _begin_within_epoch(self, reading: EpochReading, resumed: resumed_input.ResumedInput) -> None:
        """Undoes `reset_metrics` and `on_epoch_begin`, which had their effect before the interruption."""
        reading.on_begin = None
        self._put_back()
        self._python = {}
        if not resumed.within:
            self._model.reset_metrics()
        self._hide_metrics = compat.show_metrics_without_steps(self._model)

    def end_epoch(self) -> None:
        """Ends what applies only to the epoch that was resumed."""
        if self._hide_metrics is not None:
            self._hide_metrics()
            self._hide_metrics = None
