"""Chooses the checkpoint for each point of a script, so that a checkpoint is restored in the call that saved it."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable

from absl import logging

from tfdist_ext import errors
from tfdist_ext.checkpoint import edits, restoring
from tfdist_ext.checkpoint.format.directory import Directory
from tfdist_ext.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext.checkpoint.incremental import FullSaves
from tfdist_ext.checkpoint.restoring import Restored
from tfdist_ext.checkpoint.selection import Selection
from tfdist_ext.checkpoint.state import fit_numbers, resumed_input
from tfdist_ext.checkpoint.state.fit_calls import EARLIER_FITS, FinishedFit, Place, Record
from tfdist_ext.checkpoint.state.model_settings import Settings
from tfdist_ext.checkpoint.state.training_state import TrainingState
from tfdist_ext.checkpoint.stock import files, takeover
from tfdist_ext.checkpoint.tensors import names, object_graph
from tfdist_ext.checkpoint.workers.participants import Participants


@dataclasses.dataclass(frozen=True)
class FitStart:
    """How a call of `fit` starts.

    Attributes:
        restored: The checkpoint of this call that was restored, or None.
        is_skipped: Whether the script had run beyond this call.
        record: The call's record, if it had finished.
        warnings: What a user of the checkpoint callback must know about a skipped call.
        is_explicit: Whether the script had restored the checkpoint, so that its later edits are kept.
        is_stock: Whether the variables and the step come from a `tf.train.Checkpoint`. `restored` is then None.
    """

    restored: Restored | None = None
    is_skipped: bool = False
    record: Record = None
    warnings: tuple[str, ...] = ()
    is_explicit: bool = False
    is_stock: bool = False


class Resumer:
    """The restores of one manager. All methods run on every worker.

    Args:
        state: The state to restore into.
        participants: The workers.
        directory: The checkpoints.
        saves: Learns of each restore.
        on_restored: Called with the step of each restore.

    Attributes:
        sees_directory: By worker, whether it sees the chief's directory. Set once the workers have joined.
    """

    def __init__(
        self,
        state: TrainingState,
        participants: Participants,
        directory: Directory,
        saves: FullSaves,
        on_restored: Callable[[int], None],
    ):
        self._state = state
        self._participants = participants
        self._directory = directory
        self._saves = saves
        self.sees_directory: list[bool] = []
        self._on_restored = on_restored
        self._explicit: Restored | None = None
        self._has_taken_over = self._has_looked_for_stock = False
        self._step: int | None = None
        self._unusable: dict[str, str] = {}
        self._reported: set[str] = set()

    @property
    def has_restored(self) -> bool:
        """Whether the program has restored the checkpoint from which the next `fit` continues."""
        return self._explicit is not None

    def restore(self, step: int | None) -> Restored | None:
        """Restores a checkpoint at the request of the script."""
        state = self._state
        pending, settings = edits.Edits(state, self._participants), state.current_settings()
        restored = self._restore(step)
        if pending.event == edits.CREATED:
            state.settings = settings
        if restored is None:
            pending.resolve(None, extends=False)
            restored = self._take_over()
            self._has_taken_over = restored is not None
            return restored
        lost = pending.resolve(
            restored.python, extends=restored.python.get("ends_fit", False), is_requested=True
        )
        if step is None and not pending.may_have_trained:  # Otherwise it is a rollback.
            edits.warn_of_lost(lost, restored.step)
        edits.settle(state.model, edits.RESTORED)
        # The script may change the settings before a later call, and an evaluator needs only some of them.
        if pending.event == edits.CREATED and restored.python["fit"] <= 1:
            self.report_changes(settings, restored)
        return restored

    def _take_over(self) -> Restored | None:
        restored = takeover.restore(self._state, self._participants, self._directory)
        if restored is not None:
            self._on_restored(restored.step)
            edits.settle(self._state.model, edits.RESTORED)
        return restored

    def report_changes(self, settings: Settings, restored: Restored) -> None:
        """Logs the settings that differ from those of a checkpoint, each once."""
        changes = settings.changes_since(Settings.of_checkpoint(restored.python))
        if new := [one for one in changes if one not in self._reported]:
            self._reported.update(new)
            logging.warning(
                "Step %d was trained with other settings: %s. Variables, which include the learning rate, come from "
                "the checkpoint, and all else from this program. For another model, use another directory.",
                restored.step, names.listing(new, 8),
            )  # fmt: skip

    def _restore(self, step: int | None) -> Restored | None:
        state, calls = self._state, self._state.calls
        # Between skipped calls, the newest checkpoint is the one that was the newest at this point of the script.
        so_far = fit_numbers.calls_so_far(state, self._directory.path)
        latest_fit = len(so_far.finished) if so_far.ahead is not None else None
        self._explicit = None
        if latest_fit is None:
            self._step, calls.ahead = step, None
        selection = self._selection(
            step, lambda record: latest_fit is None or (record.fit or 0) <= latest_fit
        )
        try:
            restored = self._read(selection)
        except (errors.CheckpointCorruptError, errors.CollectiveError):
            raise
        except Exception:  # A mismatch, which a worker whose own code has failed raises as that failure.
            restored = self._first_fit_instead()
            if restored is None:
                raise
        else:
            self._explicit = restored if latest_fit is None else None
        if restored is not None and state.position is not None and restored.python["input"] is not None:
            resumed = resumed_input.adapted(
                restored.python, state.position, state.position.plain, self._participants
            )
            restored.go_to_input(state.position, resumed)
            state.batch = resumed.first_step
        if restored is not None and not state.fit:
            calls.may_resume = True
        elif restored is not None and len(calls.finished) == state.fit:
            calls.restored_steps.add(restored.step)
        return restored

    def _first_fit_instead(self) -> Restored | None:
        """Restores the end of the first call, if the script can still change the model to match a later one."""
        place = None if self._state.fit or self._state.position is None else self._newest()
        record = None if place is None or place.fit < 2 else place.record_of(1)
        if place is None or record is None or not record.is_saved:
            return None
        restored = self._read(self._end_of(1, record))
        logging.warning(
            "Step %d belongs to call %d of `fit` and does not match the model yet, so it is restored when that call "
            "starts. Restored step %d, the end of the first call, instead.",
            place.step, place.fit, record.step,
        )  # fmt: skip
        return restored

    def restore_once(self) -> Restored | None:
        """Restores the newest checkpoint, unless this process has restored or saved one."""
        if self._explicit is None and self._state.calls.may_resume and not self._has_taken_over:
            return self.restore(None)
        if self._explicit is not None:
            is_edited = edits.Edits(self._state, self._participants).is_edited
            is_edited |= self._explicit.python.get("is_end_edited", False)
            restoring.prepare_for_fit(self._state, self._explicit, is_edited=is_edited)
        return self._explicit

    def forget_restore(self) -> None:
        """Notes that the state has moved past all that was restored."""
        self._explicit = self._step = self._state.calls.ahead = None
        self._state.calls.may_resume = self._has_taken_over = False
        edits.training(self._state.model)

    def begin_phase(self) -> None:
        """Notes that a new state starts a phase: what the script has restored into it belongs to another input."""
        assert self._state.position is not None
        if self._step is not None:
            self._state.calls.restored_steps.add(self._step)
        self._explicit = self._step = None
        self._state.position.unload()

    def begin_fit(self, epochs: int, *, is_edited: bool) -> FitStart:
        """Restores what belongs to the call that is starting, given whether the script has edited weights."""
        state, calls, number = self._state, self._state.calls, self._state.fit
        explicit, self._explicit = self._explicit, None
        place = Place.of(explicit.python) if explicit else None
        if place is None and calls.may_resume:
            place = calls.ahead or self._newest()
        is_first_skip, calls.ahead = calls.ahead is None, None
        if place is None and number == 1 and calls.may_resume:
            return FitStart(is_stock=self._has_taken_over or self._take_over() is not None)
        if place is None or (place.fit < number and (place.fit or number > 1)):
            saved = explicit.python["input"] if explicit and state.dataset is not None else None
            if explicit is not None and saved is not None:
                new_pass = resumed_input.ResumedInput(state=saved, within=False, first_step=0)
                explicit.go_to_input(state.position, new_pass)
            return FitStart()
        if place.fit < number:  # Saved by a custom loop, whose state the first call continues.
            if explicit is None:
                self.restore(self._step)
            return FitStart()
        if place.is_past(number, epochs):
            calls.ahead = place if place.fit > number else None
            return self._skip(place, epochs, is_first=is_first_skip and place.fit > number)
        if explicit is not None:
            restoring.prepare_for_fit(state, explicit, is_edited=is_edited)
        restored = explicit or self._restore_within(number)
        record = Place.of(restored.python).record_of(number) if restored else None
        return FitStart(restored, record=record, is_explicit=explicit is not None)

    def catch_up(self) -> FitStart:
        """Restores the end of the call that other workers have finished without this one."""
        number, calls = self._state.fit, self._state.calls
        calls.may_resume, self._step = True, None
        place = self._newest()
        record = None if place is None else place.record_of(number)
        if place is None or record is None:
            return FitStart()
        calls.finished = list(place.finished[:number])
        return FitStart(self._restore_end(number, record, fit=None), True, record)

    def _restore_within(self, number: int) -> Restored | None:
        selection = self._selection(self._step, lambda record: record.fit in (None, number))
        try:
            return self._read(selection, fit=number)
        except errors.CheckpointCorruptError as error:
            if number == 1:
                raise
            if self._state.variables().is_restored_in_place:
                raise errors.CheckpointCorruptError(
                    f"No checkpoint of call {number} of `fit` in {self._directory.path} is intact, and reading them "
                    "has overwritten variables. Delete those that were reported as unusable, and restart: the call "
                    "then starts from its beginning.",
                    path=self._directory.path,
                ) from error
            return None

    def _skip(self, place: Place, epochs: int, *, is_first: bool) -> FitStart:
        number, record = self._state.fit, place.record_of(self._state.fit)
        warnings = []
        if is_first:
            warnings.append(
                f"Resuming: step {place.step} belongs to call {place.fit} of `fit`, so the calls before it are skipped."
            )
        if record is not None and record.epochs != epochs:
            warnings.append(
                f"Call {number} of `fit` finished with epochs={record.epochs} and later training builds on it, so "
                f"epochs={epochs} has no effect. To train it further, call `restore_or_initialize({record.step})` "
                "before the first `fit`."
            )
        restored = None if record is None else self._restore_end(number, record, fit=number)
        if record is None or (not record.is_saved and record.step != self._state.step):
            missing = "state and History were" if record is None else "state was"
            warnings.append(
                f"Call {number} of `fit` is skipped, but its final {missing} not saved, because it failed or ran under "
                f"an earlier release. Code that reads them before call {place.fit} starts gets other values than "
                "before."
            )
        if restored is None and is_first and number == 1:
            # The closest state that exists, in case the script ends before the call that saved it.
            with contextlib.suppress(errors.CheckpointMismatchError):
                self._read(self._selection(self._step))
        if record is not None:
            self._state.step = record.step
        return FitStart(restored, True, record, tuple(warnings))

    def _restore_end(self, number: int, record: FinishedFit, *, fit: int | None) -> Restored | None:
        if not record.is_saved:
            return None
        try:
            return self._read(self._end_of(number, record), fit=fit)
        except errors.CheckpointCorruptError as error:
            if object_graph.matches(EARLIER_FITS, self._state.allow_missing):
                return None
            raise errors.CheckpointCorruptError(
                f"The checkpoint of step {record.step} in {self._directory.path} is missing or damaged. It holds the "
                f"state with which call {number} of `fit` ended, which the code after that call may read. Put it "
                f"back, or pass allow_missing=[{EARLIER_FITS!r}] to TrainingState if no such code needs it.",
                path=self._directory.path,
            ) from error

    def _end_of(self, number: int, finished: FinishedFit) -> Selection:
        def accepts(record: CheckpointRecord) -> bool:
            # A call that an earlier release finished has no marked checkpoint.
            is_marked = any(
                one.step == finished.step and one.ended_fit == number for one in self._directory.records()
            )
            return record.ended_fit == number if is_marked else record.fit in (None, number)

        return self._selection(finished.step, accepts)

    def _read(self, selection: Selection, fit: int | None = None) -> Restored | None:
        restored = restoring.restore(self._state, self._participants, selection, self._saves, fit=fit)
        if restored is not None:
            self._on_restored(restored.step)
            if self._participants.index == 0 and not self._has_looked_for_stock:
                self._has_looked_for_stock = True
                files.warn_of_ignored(self._directory)
        return restored

    def _newest(self) -> Place | None:
        def read(record: CheckpointRecord) -> dict[str, object]:
            python = restoring.read_python(record)
            return {key: python[key] for key in ("step", "fit", "finished_fits", "ends_fit") if key in python}

        python = self._selection(self._step).read_on_chief(read)
        return None if python is None else Place.of(python)

    def _selection(
        self, step: int | None, accepts: Callable[[CheckpointRecord], bool] = lambda record: True
    ) -> Selection:
        return Selection(
            self._participants, self._directory, self.sees_directory, step, accepts, self._unusable
        )
