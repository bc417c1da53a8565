"""Carries out the plan of a resume. Only it and `fit_start` restore a training state or assign its place."""

from __future__ import annotations

import contextlib
import dataclasses

import keras
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.resume import (
    earlier_calls,
    edits,
    inexact,
    other_runs,
    restoring,
    stock_position,
    unfinished,
)
from tfdist_ext._src.checkpoint.resume import plan as plans
from tfdist_ext._src.checkpoint.resume.fit_start import Fit, FitStart
from tfdist_ext._src.checkpoint.resume.plan import Action, Call, Plan, Process, Saved, Source
from tfdist_ext._src.checkpoint.resume.restoring import Reader, Restored
from tfdist_ext._src.checkpoint.state import resumed_input
from tfdist_ext._src.checkpoint.state.callback_states import CallbackStates
from tfdist_ext._src.checkpoint.state.fit_calls import EARLIER_FITS
from tfdist_ext._src.checkpoint.state.model_settings import Settings
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors import names, object_graph
from tfdist_ext._src.cluster.discovery.evaluator import evaluator_name


class Resumer:
    """The restores of one manager. All methods run on every worker."""

    def __init__(self, state: TrainingState, reader: Reader) -> None:
        self._state, self._reader = state, reader
        self._participants, self._path = reader.participants, reader.directory.path
        # What the script has restored for the next call, and the step that it has asked for.
        self._explicit: Restored | None = None
        self._step: int | None = None
        self._has_taken_over = False
        self._reported: set[str] = set()

    def restore(self, step: int | None) -> Restored | None:
        """Restores a checkpoint at the request of the script."""
        state = self._state
        pending, settings = edits.Edits(state, self._participants), state.current_settings()
        is_restart = state.calls.may_resume and not state.fit and not evaluator_name(state.strategy)
        restored = self._restore(step)
        if pending.event == edits.CREATED:
            state.settings = settings
        saved = restored.saved if restored else None
        state.start, lost = pending.resolve(saved, extends=bool(saved and saved.ends_fit), is_requested=True)
        if restored is None:
            restored = self._take_over()
            self._has_taken_over = restored is not None
            return restored
        if is_restart:
            logging.warning("Resuming from step %d in %s.", restored.step, self._path)
        if step is None and not pending.may_have_trained:  # Otherwise it is a rollback.
            edits.warn_of_lost(lost, restored.step)
        edits.settle(state.model, edits.RESTORED, pending.after)
        # The script may change the settings before a later call, and an evaluator needs only some of them.
        if pending.event == edits.CREATED and restored.saved.fit <= 1:
            self.report_changes(settings, restored.saved)
        return restored

    def report_changes(self, settings: Settings, saved: SavedState) -> None:
        """Logs the settings that differ from those of a checkpoint, each once."""
        if new := [one for one in settings.changes_since(saved.settings) if one not in self._reported]:
            self._reported.update(new)
            logging.warning(
                "Step %d was trained with other settings: %s. Variables, which include the learning rate, come from "
                "the checkpoint, and all else from this program. For another model, use another directory.",
                saved.step, names.listing(new, 8),
            )  # fmt: skip

    def restore_once(self) -> Restored | None:
        """Restores the newest checkpoint, unless this process has restored or saved one."""
        if self._explicit is None and self._state.calls.may_resume and not self._has_taken_over:
            return self.restore(None)
        if self._explicit is not None:
            is_edited = edits.Edits(self._state, self._participants).is_edited
            is_edited |= self._explicit.saved.is_end_edited
            restoring.prepare_for_fit(self._state, self._explicit, is_edited=is_edited)
        return self._explicit

    def forget_restore(self) -> None:
        """Notes that the state has moved past all that was restored."""
        self._explicit = self._step = self._state.calls.ahead = None
        self._state.calls.may_resume = self._has_taken_over = False
        edits.training(self._state.model)

    def _restore(self, step: int | None) -> Restored | None:
        state, calls = self._state, self._state.calls
        # Between skipped calls, the newest checkpoint is the one that was the newest at this point of the script.
        so_far = earlier_calls.calls_so_far(state, self._path)
        latest_fit = len(so_far.finished) if so_far.ahead is not None else None
        self._explicit = None
        if latest_fit is None:
            self._step, calls.ahead = step, None
        try:
            restored = self._reader.restore(
                step, lambda one: latest_fit is None or (one.fit or 0) <= latest_fit
            )
        except (errors.CheckpointCorruptError, errors.CollectiveError):
            raise
        except Exception as error:  # A mismatch, or the failure of this worker's own code.
            only_reads = state.position is None and evaluator_name(state.strategy)
            newest = None if state.fit or only_reads else self._reader.newest(self._step)
            if (first := plans.instead_of_mismatch(newest)) is None:
                raise
            if state.position is None:  # The script may never call `fit`, and would use the earlier weights.
                raise errors.CheckpointMismatchError(
                    f"{error}\n{plans.LATER_CALL}", path=self._path
                ) from error
            restored = self._reader.restore_end(1, first.record)
            logging.warning("%s", first.reason)
        else:
            self._explicit = restored if latest_fit is None else None
        if restored is None:
            return None
        if state.position is not None and restored.saved.input is not None:
            resumed = resumed_input.adapted(
                restored.saved, state.position, state.position.plain, self._participants
            )
            restored.go_to_input(state.position, resumed)
            state.batch = resumed.first_step
        if not state.fit:
            calls.may_resume = True
        elif len(calls.finished) == state.fit:
            calls.restored_steps.add(restored.step)
        return restored

    def _take_over(self) -> Restored | None:
        if (restored := self._reader.restore_stock()) is not None:
            self._state.step, self._state.epoch, self._state.batch = restored.step, 0, 0
            edits.settle(self._state.model, edits.RESTORED)
        return restored

    def catch_up(self, callbacks: CallbackStates) -> bool:
        """Restores the end of the call that other workers have finished without this one. Returns whether it did."""
        state, number = self._state, self._state.fit
        state.calls.may_resume, self._step = True, None
        newest = self._reader.newest(None)
        if newest is None or (record := newest.record_of(number)) is None:
            return False
        state.calls.finished = list(newest.finished_fits[:number])
        try:
            restored = self._reader.restore_end(number, record)
        except errors.CheckpointCorruptError as error:
            if object_graph.matches(EARLIER_FITS, state.allow_missing):
                return False
            message = plans.missing_final_state(self._path, number, record)
            raise errors.CheckpointCorruptError(message, path=self._path) from error
        if restored is not None:
            callbacks.load(restored.saved.callbacks or {})
        return restored is not None

    def begin_fit(self, fit: Fit) -> FitStart:
        """Numbers a call, restores what belongs to it, and returns its start.

        Raises:
            CheckpointError: The plan is to refuse.
        """
        state, call = self._state, self._number(fit)
        model: keras.Model = state.model
        pending, state.settings = edits.Edits(state, self._participants), fit.settings
        earlier = unfinished.of_model(model).get(self._path)
        repeated = earlier if earlier and earlier.number == call.number else None
        process = Process(
            step=state.step,
            may_resume=state.calls.may_resume,
            is_skipping=state.calls.ahead is not None,
            has_restored=self._explicit is not None,
            has_unfinished=earlier is not None,
            is_retry=repeated is not None and state.calls.may_resume and self._explicit is None,
            interrupted_step=repeated.saved_step if repeated else None,
        )
        resumption = unfinished.Resumption(state, repeated) if repeated and process.is_retry else None
        plan, restored = self._read(fit, call, process, is_edited=pending.is_edited)
        if plan.reads_ahead:
            with contextlib.suppress(errors.CheckpointMismatchError):
                self._reader.restore(self._step)
        if plan.is_skipped and plan.record is not None:
            state.step = plan.record.step
        if restored and repeated and resumption:
            state.start, pending.is_edited = restored.saved.start, resumption.finish(restored.saved)
            if repeated.optimizer() is model.optimizer:
                state.settings = repeated.settings
        if restored and (resumption or (process.has_restored and not plan.is_skipped)):
            pending.keep()
        state.call = {"epochs": call.epochs, "seed": fit.seed}
        state.callbacks = fit.create_states()
        if repeated:
            state.callbacks.resume(repeated.callbacks)
        start = FitStart(state, self._reader, fit, plan, restored, pending)
        if plan.saved and call.number == 1 and not (process.has_restored or repeated):
            is_chief = self._participants.index == 0
            start.require_exact("seed", inexact.other_seed(plan.saved, fit.seed) if is_chief else "")
        return start

    def _number(self, fit: Fit) -> Call:
        state, epochs = self._state, (compat.initial_epoch_argument(self._state.model), fit.params["epochs"])
        assert state.position is not None
        found, calls, state.step = earlier_calls.begin(
            state, self._path, self._participants, epochs, resumes=fit.resumes_in_process
        )
        if found.warning:
            logging.warning("%s", found.warning)
        calls.may_resume |= found.is_retry
        calls.finished = [*calls.finished, *[None] * found.number][: found.number - 1]
        if calls is not state.calls:
            # A new state begins a phase: what the script has restored into it belongs to another input.
            if self._step is not None:
                calls.restored_steps.add(self._step)
            self._explicit = self._step = None
            state.position.unload()
        state.calls, state.fit = calls, found.number
        return Call(
            found.number, epochs[1], epochs[0], fit.continues_stopped,
            needs_final_states=not object_graph.matches(EARLIER_FITS, state.allow_missing),
            required=fit.settings if fit.requires_settings else None,
        )  # fmt: skip

    def _read(
        self, fit: Fit, call: Call, process: Process, *, is_edited: bool
    ) -> tuple[Plan, Restored | None]:
        """Restores the checkpoint that the plan selects, and returns the plan with it."""
        state, reader, number = self._state, self._reader, call.number
        explicit, self._explicit = self._explicit, None
        newest = explicit.saved if explicit else None
        if newest is None and process.may_resume:
            newest = state.calls.ahead or reader.newest(self._step)
        state.calls.ahead = newest if newest and newest.fit > number else None
        if newest and plans.has_finished(newest, call):
            differences = other_runs.differences(state, newest, call, process, is_matched=fit.is_matched)
            if differences := self._participants.gather(differences, "finished call", stream="restore")[0]:
                message = plans.other_run(self._path, differences, process)
                raise errors.CheckpointMismatchError(message, path=self._path)
        source, stock, restored, damage = plans.select(newest, call, process), None, None, None
        if source is Source.STOCK and (self._has_taken_over or self._take_over()):
            stock, call = SavedState(step=state.step), dataclasses.replace(call, lengths=_lengths(state, fit))
        elif source is Source.LOOP and explicit is None:
            self.restore(self._step)
        elif source is Source.MEMORY and explicit and explicit.saved.input and state.dataset is not None:
            new_pass = resumed_input.ResumedInput(state=explicit.saved.input, within=False, first_step=0)
            explicit.go_to_input(state.position, new_pass)
        elif source is Source.OWN and explicit:
            restored = explicit
            restoring.prepare_for_fit(state, restored, is_edited=is_edited)
        else:
            try:
                if source is Source.OWN:
                    restored = reader.restore(self._step, lambda one: one.fit in (None, number), fit=number)
                elif source is Source.END and newest:
                    restored = reader.restore_end(number, newest.record_of(number), fit=number)
            except errors.CheckpointCorruptError as error:
                damage = error
        has_overwritten = bool(damage) and source is Source.OWN and state.variables().is_restored_in_place
        found = restored.saved if restored else stock
        saved = Saved(newest, found, str(damage or ""), has_overwritten, self._path, reader.stock_counters)
        plan = plans.plan_resume(saved, call, process)
        if plan.action is Action.REFUSE:
            cause = None if plan.reason == saved.damage else damage
            raise plan.error(plan.reason, path=self._path) from cause
        if restored is None or not plans.needs_end(plan):
            return plan, restored
        if (end := reader.open_end(number, restored.step)) is None:
            return dataclasses.replace(plan, warnings=(plans.WITHOUT_END,)), restored
        restoring.undo_end(state, self._participants, end)
        # Variables and objects stay as the script has saved them.
        own = dataclasses.replace(end.saved, before_end=(), is_end_edited=False, after_end=None)
        return plans.plan_resume(Saved(newest, own), call, process), dataclasses.replace(end, saved=own)


def _lengths(state: TrainingState, fit: Fit) -> stock_position.Lengths:
    running = compat.RunningFit.current()
    assert running is not None
    return stock_position.Lengths(
        num_batches=running.epochs.data_adapter.num_batches,
        steps=fit.params["steps"],
        steps_per_epoch=running.epochs.steps_per_epoch,
        steps_per_execution=running.epochs.steps_per_execution,
        is_python=state.fit_input is not None and state.fit_input.is_python,
        has_servers=savable(state.strategy).saved_ledger is not None,
        may_skip_steps=isinstance(
            getattr(state.model, "optimizer", None), keras.optimizers.LossScaleOptimizer
        ),
    )
