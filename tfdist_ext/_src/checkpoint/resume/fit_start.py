"""Brings a starting `fit` to the epoch and the step of the checkpoint that the executor has restored."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import keras
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.base.contracts import SourcedDataset, savable
from tfdist_ext._src.checkpoint.format.saved_position import REPLAY
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.resume import (
    earlier_calls,
    edits,
    inexact,
    restoring,
    stock_position,
    unfinished,
)
from tfdist_ext._src.checkpoint.resume.plan import Action, Plan
from tfdist_ext._src.checkpoint.resume.restoring import Reader, Restored
from tfdist_ext._src.checkpoint.state import early_checks, input_code, log_files, resumed_input, stale_files
from tfdist_ext._src.checkpoint.state.callback_states import CallbackStates
from tfdist_ext._src.checkpoint.state.epoch_reading import EpochReading, read_reproducibly
from tfdist_ext._src.checkpoint.state.held_state import HeldState
from tfdist_ext._src.checkpoint.state.input_rewind import InputRewind
from tfdist_ext._src.checkpoint.state.model_settings import Settings
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors import object_graph, weight_digests
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.step.loop.callbacks import nested


class Fit(NamedTuple):
    """A call of `fit` that is starting.

    Attributes:
        params: Those of its callbacks.
        callbacks: Its callbacks.
        create_states: Returns what saves them.
        dataset: What it iterates over.
        reading: How it reads that.
        settings: The settings with which it starts.
        continues_stopped: See `Call`.
        resumes_in_process: Whether it is resumed if it repeats a call that raised.
        requires_settings: Whether a later call is refused if its model differs from that of its checkpoint.
        is_matched: Whether the directory was chosen for the model, so that the first call is known to be its own.
        seed: The random seed that every attempt of this run has, or None.
    """

    params: dict[str, Any]
    callbacks: Sequence[keras.callbacks.Callback]
    create_states: Callable[[], CallbackStates]
    dataset: Any
    reading: EpochReading
    settings: Settings
    continues_stopped: bool
    resumes_in_process: bool
    requires_settings: bool
    is_matched: bool
    seed: int | None


class FitStart:
    """Brings Keras to the epoch and the step of a plan, as if no callback had begun again. Runs on every worker.

    Attributes:
        plan: The plan.
        restored: The checkpoint of this call, for as long as it is needed; or None.
        callbacks: The state of its callbacks.
        is_complete: Whether the call had finished, so that it runs no epoch.
        num_passes_before: The passes over the input that do not belong to this call.
        lost_edits: The paths of the weights whose edits the restore has discarded.
    """

    def __init__(
        self,
        state: TrainingState,
        reader: Reader,
        fit: Fit,
        plan: Plan,
        restored: Restored | None,
        pending: edits.Edits,
    ) -> None:
        assert state.position is not None and state.callbacks is not None
        self.plan, self.restored, self.is_complete = plan, restored, plan.action is Action.RETURN_FINISHED
        self.lost_edits: list[str] = []
        self._state, self._position, self.callbacks = state, state.position, state.callbacks
        self._fit, self._pending, self._participants = fit, pending, reader.participants
        self._model: keras.Model = state.model
        self._path = reader.directory.path
        self._held: HeldState | None = None
        self._undo = contextlib.ExitStack()
        self._hide_metrics: Callable[[], None] | None = None
        self._of_begun_step: SavedState | None = None
        if fit.resumes_in_process:
            running = compat.RunningFit.current()
            validation_data = running.validation_data if running and state.fit_input else None
            rewind = InputRewind(self._position, validation_data, (self._path, state.fit))
            if restored is not None or plan.action is Action.TAKE_OVER:
                rewind.rewind(warns=not self.is_complete)
            rewind.mark()
        self.num_passes_before = self._position.num_opened

    @contextlib.contextmanager
    def around_callbacks(self) -> Iterator[None]:
        """Protects what was restored from `on_train_begin`, and then sets the first epoch and step."""
        state, fit, plan, saved, pending = self._state, self._fit, self.plan, self.plan.saved, self._pending
        saved_input = saved.input if saved and not plan.is_skipped else None
        dataset = read_reproducibly(self._position, fit.dataset, saved_input)
        extends = plan.record is not None and not self.is_complete
        self.callbacks.files.watch(self._model)
        with contextlib.ExitStack() as stack:
            if self.restored is not None:
                if extends and not pending.are_kept:
                    restoring.restore_edited_end(state, self.restored)
                    pending.callbacks_begin()
                # Edits that only the chief has made are broadcast after the callbacks.
                self._held = HeldState(state, with_weights=not pending.are_kept)
            if saved or self.is_complete:
                positions = saved.log_files if saved else None
                stack.enter_context(
                    log_files.resuming(
                        fit.callbacks, positions, rewinds=not self.is_complete, locate=self.callbacks.locate
                    )
                )
            yield
            running = compat.RunningFit.current()
            inputs = (running.epochs.given, running.validation_data) if running else ()
            self.callbacks.begun(
                [*state.given_objects(), *state.in_code.find().values()],
                list(input_code.reachable(root for data in inputs for root in input_code.roots_of(data))),
            )
        self._put_files_back()
        if saved and not self.is_complete:
            for callback in nested(fit.callbacks):
                if isinstance(callback, keras.callbacks.OrbaxCheckpoint):
                    self._undo.enter_context(compat.overwriting_orbax_steps(callback))
        if saved:
            pending.callbacks_end()
            for note in self._put_back(saved):
                logging.warning("Restored step %d, but: %s.", saved.step, note)
        if not pending.are_kept:
            state.start, self.lost_edits = pending.resolve(saved, extends=extends)
        if self.is_complete:
            self._held = HeldState(state) if pending.are_kept and saved and saved.after_end else None
            self._skip_epochs(dataset)
            return
        has_epochs = compat.initial_epoch_argument(self._model) < fit.params["epochs"]
        early_checks.before_training(state, will_save=has_epochs)
        fit.reading.on_first_step = functools.partial(early_checks.after_first_step, state, will_save=True)
        if saved:
            self._continue(saved, dataset)
        elif plan.position:
            self._go_to(plan.position)

    def require_exact(self, name: str, reason: str) -> None:
        """Raises on all workers if any has a reason why the resume is not exact, unless `name` may differ."""
        own = "" if preflight.allows_difference(name) or self._is_catching_up else reason
        reasons = self._participants.gather(own, f"exact {name}", stream="restore")
        if reason := next(filter(None, reasons), ""):
            raise errors.CheckpointError(f"{reason} {preflight.how_to_continue(name)}", path=self._path)

    @property
    def _is_catching_up(self) -> bool:
        """Whether this is an elastic worker that will get its state from those that train."""
        job = savable(self._state.strategy).elastic_job
        return job is not None and job.is_skipping

    @property
    def has_lost_new_edits(self) -> bool:
        """Whether `lost_edits` are certainly not those that the saved run had made too."""
        return bool(self.lost_edits) and self._pending.are_new

    def release(self) -> None:
        """Frees the record and the files that were sent to this worker."""
        self.restored, self.plan = None, dataclasses.replace(self.plan, saved=None)

    def step_runs(self) -> None:
        """Undoes the first `on_train_batch_begin`, if it had its effect before the interruption."""
        saved, self._of_begun_step = self._of_begun_step, None
        if saved is not None:
            self._put_back(saved)

    def end_epoch(self) -> None:
        """Ends what applies only to the epoch that was resumed."""
        if self._hide_metrics is not None:
            self._hide_metrics()
            self._held = self._of_begun_step = None
            self._hide_metrics = None

    def restore_end(self) -> None:
        """Undoes what the end of a call that had finished has done a second time."""
        if self.is_complete and self.restored is not None:
            restoring.restore_end(self._state, self.restored)
            if self._held is not None:
                self._held.put_variables_back()
                self._held = None

    def end(self, digests: weight_digests.Digests) -> None:
        """Notes that the call has returned, with the fingerprints of its weights."""
        self.callbacks.files.close()
        self._undo.close()
        earlier_calls.end(self._state, self._path, digests)
        unfinished.of_model(self._model).pop(self._path, None)

    def _put_files_back(self) -> None:
        # An elastic worker that catches up must not replace the files of those that train.
        if self.restored is not None and not self._is_catching_up:
            folder, is_chief = self.restored.path, self._participants.index == 0
            saved = (self.restored.saved if is_chief else SavedState.read(folder)).files
            if saved is not None or self.is_complete:
                changed = self.callbacks.files.put_back(saved, folder, self.callbacks.locate, warns=is_chief)
                stale_files.guard(changed if self.is_complete and is_chief else ())

    def _put_back(self, saved: SavedState) -> list[str]:
        assert self._held is not None
        held, self._held = self._held, None
        held.put_back()
        return self.callbacks.load(copy.deepcopy(saved.callbacks or {}))

    def _skip_epochs(self, dataset: Any) -> None:
        state, position, record = self._state, self._position, self.plan.record
        saved = self.plan.saved or SavedState(step=state.step)
        # Keras runs no epoch whose number is not below `epochs`.
        compat.set_first_epoch(self._model, self._fit.params["epochs"])
        if self.restored is not None:
            self.restored.go_to_input(position)
            if state.fit_input is not None:
                state.fit_input.load(saved.fit_input, None)
        elif state.fit_input is not None and record is not None:
            state.fit_input.load_validation_passes(record.validation_passes)
        passes = (
            record.passes if record else (saved.input.asked if saved.input else [])[position.num_opened :]
        )
        is_needed = state.has_input_of_fit or (state.fit_input is not None and state.fit_input.shares_shuffle)
        position.skip_fit(dataset, passes, may_postpone=state.calls.ahead is None and not is_needed)
        position.between_passes(position.num_opened)  # Validation passes are not postponed.
        self._model.stop_training = record.is_stopped if record else saved.stopped
        if record is not None and not saved.callbacks:
            self._model.history.epoch, self._model.history.history = copy.deepcopy(record.history)

    def _continue(self, saved: SavedState, dataset: Any) -> None:
        state, reading = self._state, self._fit.reading
        assert self.restored is not None
        initial_epoch = compat.initial_epoch_argument(self._model)
        lost = {
            name: why
            for name, why in saved.uncaptured.items()
            if not object_graph.matches(name, state.allow_missing)
        }
        self.require_exact("callbacks", inexact.lost_callbacks(saved.step, lost))
        compat.set_first_epoch(self._model, saved.epoch)
        if saved.input is None:
            return
        is_python = state.fit_input is not None and state.fit_input.is_python
        resumed = resumed_input.adapted(
            saved, self._position, dataset, self._participants, is_verified=is_python,
            runs_user_code=any(map(_is_user_defined, self._fit.callbacks)),
        )  # fmt: skip
        self.require_exact(
            "data", inexact.missed_day(saved, resumed.changes, initial_epoch, self._fit.params["epochs"])
        )
        if state.fit_input is not None:
            state.fit_input.load(saved.fit_input, resumed)
            is_lost = state.fit_input.has_lost_place(saved.fit_input)
            self.require_exact("replay", inexact.other_batches(saved) if is_lost else "")
        self.restored.go_to_input(self._position, resumed)
        reading.first_step, reading.batches_of_pass = resumed.first_step, resumed.batches_of_pass
        reading.doubts_length = resumed.doubts_length
        if not saved.batch:
            return
        if self.restored.saved.stopped and saved.stopped_within:
            metrics = saved.stopped_within["metrics"]
            for variable, value in zip(self._model.metrics_variables, metrics, strict=False):
                variable.assign(value)
        self._held = HeldState(state)
        reading.on_begin = functools.partial(self._begin_within_epoch, saved, resumed)

    def _begin_within_epoch(self, saved: SavedState, resumed: resumed_input.ResumedInput) -> None:
        """Undoes `reset_metrics` and `on_epoch_begin`, which had their effect before the interruption."""
        self._fit.reading.on_begin = None
        self._put_back(saved)
        if not resumed.within:
            self._model.reset_metrics()
        elif saved.has_step_begun:
            self._held, self._of_begun_step = HeldState(self._state), saved
        self._hide_metrics = compat.show_metrics_without_steps(self._model)

    def _go_to(self, derived: stock_position.Position) -> None:
        state, position, num_batches = self._state, self._position, derived.num_batches
        compat.set_first_epoch(self._model, derived.epoch)
        state.epoch, state.batch, self._fit.reading.first_step = derived.epoch, derived.batch, derived.batch
        if derived.passes is not None:
            running = compat.RunningFit.current()
            dataset = running and running.epochs.dataset
            asked = [*position.passes_since(0), *derived.passes, *([num_batches] if num_batches else [])]
            layout = dataset.input_layout if isinstance(dataset, SourcedDataset) else {}
            place = dataclasses.replace(
                position.state(), how=REPLAY, leases=None, asked=asked, num_opened=len(asked), num_batches=num_batches,
                layout=layout, has_layout=True,
            )  # fmt: skip
            position.load(place, within=bool(num_batches))


def _is_user_defined(callback: keras.callbacks.Callback) -> bool:
    package = type(callback).__module__.partition(".")[0]
    return isinstance(callback, keras.callbacks.LambdaCallback) or package not in ("keras", "tfdist_ext")
