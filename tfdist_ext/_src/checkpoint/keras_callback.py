"""Saves during `fit`, and resumes or skips the call after a restart.

Keras has no first step within an epoch, and calls the callbacks one after another. All work is therefore done when no
callback or every callback has run: around `on_train_begin` and `on_train_end`, between two steps, and after
`on_epoch_end`. The order of the callbacks makes no difference.
"""

from __future__ import annotations

import abc
import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any

import keras
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.checkpoint.failed_runs import why_failed
from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.format.saved_state import FinishedFit
from tfdist_ext._src.checkpoint.policies.keep_policies import metrics_of
from tfdist_ext._src.checkpoint.resume import edits, report, unfinished
from tfdist_ext._src.checkpoint.resume.fit_start import Fit, FitStart
from tfdist_ext._src.checkpoint.state import epoch_reading, fit_input, log_files
from tfdist_ext._src.checkpoint.state.callback_states import CallbackStates
from tfdist_ext._src.checkpoint.state.epoch_reading import EpochReading
from tfdist_ext._src.checkpoint.state.fit_calls import EARLIER_FITS
from tfdist_ext._src.checkpoint.state.model_settings import Settings
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.survivor import Survivor
from tfdist_ext._src.checkpoint.tensors import object_graph, weight_digests
from tfdist_ext._src.checkpoint.workers import restored_steps
from tfdist_ext._src.cluster.servers.in_process import runs_in_this_process
from tfdist_ext._src.step.inputs import generated_seed
from tfdist_ext._src.step.loop import epochs
from tfdist_ext._src.step.loop.callbacks import ParticipatingCallback
from tfdist_ext._src.step.loop.interrupts import Interrupts
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage

_MANY_FITS = 10


class CheckpointCallback(ParticipatingCallback):
    """Restores at the beginning of `fit`, and saves between steps and at the ends of epochs.

    Create it with `TrainingCheckpointManager.keras_callback()`. It can be used in several `fit` calls; after a
    restart, the completed calls are skipped. A `KeyboardInterrupt` saves first, and the same call then continues from
    there.

    Args:
        manager: The `TrainingCheckpointManager` that restores and saves.
        continue_stopped: See `TrainingCheckpointManager.keras_callback`.
    """

    def __init__(self, manager: Any, *, continue_stopped: bool = False):
        super().__init__()
        epochs.track_input_with(epoch_reading.track)
        epochs.track_input_with(fit_input.track_validation)
        self._manager = manager
        self._continue_stopped = continue_stopped
        self._has_warned = False

    @property
    def state(self) -> TrainingState:
        """The state that is saved."""
        return self._manager.state

    def participant(self, callbacks: keras.callbacks.CallbackList) -> CheckpointedFit:
        """See `ParticipatingCallback`."""
        return CheckpointedFit(self, callbacks)

    def on_train_begin(self, logs: Logs = None) -> None:
        """Rejects a loop that is not Keras' `fit`, in which nothing would be saved."""
        if self.state.position is None or self.state.position.reading is None:
            raise ValueError(
                "The checkpoint callback works only in the `callbacks` of Keras' `fit`. In a custom loop, call the "
                "manager's `restore_or_initialize` and `save_if_due`."
            )


class Interim(abc.ABC):
    """Lets the survivors train until a lost worker is replaced. `may_train` says whether this one can run a step."""

    @abc.abstractmethod
    def begin(self, lost: str, *, may_train: bool) -> bool:
        """Returns whether training continues after a loss within an epoch, whose step is saved."""

    @abc.abstractmethod
    def continues(self, *, may_train: bool) -> bool:
        """Returns whether it continues after another step."""

    @abc.abstractmethod
    def end(self, step: int, *, has_step_begun: bool) -> None:
        """Runs when it does not continue, if the current step is saved. `fit` then raises the loss."""


class CheckpointedFit(Participant):
    """The part of a `CheckpointCallback` in one `fit`.

    Args:
        callback: The callback.
        callbacks: The list that contains it. The state of its other callbacks is saved.

    Attributes:
        state: The state that is saved.
        states_class: Saves the other callbacks.
        resumes_in_process: Whether a call that raised is resumed when it is repeated, and a callback's interrupt saves.
        is_matched: See `Fit`.
        interim: What follows the loss of a worker, or None to raise at once.
    """

    stage = Stage.CHECKPOINTS
    states_class: type[CallbackStates] = CallbackStates
    resumes_in_process = True
    is_matched = False
    interim: Interim | None = None
    _lost: str | None = None
    _interrupts: Interrupts
    _start: FitStart
    _reading: EpochReading
    _survivor: Survivor

    def __init__(self, callback: CheckpointCallback, callbacks: keras.callbacks.CallbackList):
        self.state = callback.state
        self._callback, self._list, self._manager = callback, callbacks, callback._manager
        self._model: keras.Model = callback.model
        self._params: dict[str, Any] = callback.params
        self._metrics = metrics_of(self._manager.keep_policy)
        self._has_final_state = self._has_stepped = self._is_epoch_compared = False
        self._last_logs: Logs = None
        self._save_at_end: Callable[[], None] | None = None
        self._resumes = self.resumes_in_process and not self._manager.leadership.is_elastic
        self._unfinished: unfinished.UnfinishedFit | None = None

    def exit_if_requested(self, *, may_save: bool) -> None:
        """Exits after SIGTERM or Ctrl-C; saves first if `may_save`, which requires being between two steps."""
        self._manager.exit_if_requested(may_save=may_save)

    def restored(self) -> restored_steps.Restored:
        """Returns what this elastic worker has found in its directory for the call, and signs that directory."""
        self._manager.leadership.sign()
        path, is_new = self._manager.directory.path, self.state.fit == 1 and self._start.plan.saved is None
        has_trace = is_new and not self._start.is_complete and restored_steps.has_trace(path)
        return restored_steps.Restored(
            self._start.is_complete, self.state.step, compat.global_seed(), has_trace, path
        )

    def catch_up(self) -> bool:
        """Restores the end of a `fit` that the other elastic workers ran. Returns whether this worker has it."""
        return self._has_final_state or self._manager.resumer.catch_up(self._start.callbacks)

    @contextlib.contextmanager
    def beginning(self) -> Iterator[None]:
        """Restores the checkpoint of this call, and then goes to its step as if no `on_train_begin` had run."""
        stop = self._manager.stop
        stop.is_interrupted, stop.interrupted_step = False, None
        # Servers outlast Ctrl-C only for a manager that follows their signals, and no step can end without them.
        defers = stop.handles_sigterm or not _has_remote_servers(self.state)
        self._interrupts = Interrupts(
            self._list, self._note_failure, stop.interrupt if defers else None, defers_callbacks=self._resumes
        )
        with self._interrupts.watching(), self._beginning():
            yield

    @contextlib.contextmanager
    def _beginning(self) -> Iterator[None]:
        manager, state, callbacks = self._manager, self.state, list(self._list.callbacks)
        _require_state_of(self._model, state)
        position = state.follow_fit()
        dataset = position.begin_fit()
        self._reading = position.reading = EpochReading(position, lambda: _applied(self._model))
        self._reading.on_step_end = self._after_step
        if state.fit_input is not None:
            self._reading.reopening = state.fit_input.reopening
        state.stopped_within, state.ends_fit = None, False
        manager.begin_fit(restores=False)
        self._survivor = manager.survivor()
        fit = Fit(
            params=self._params,
            callbacks=callbacks,
            create_states=functools.partial(
                self.states_class, callbacks, [self._callback], state.callback_baselines
            ),
            dataset=dataset,
            reading=self._reading,
            settings=self.settings(),
            continues_stopped=self._callback._continue_stopped,
            resumes_in_process=self._resumes,
            requires_settings=self.requires_settings(),
            is_matched=self.is_matched,
            seed=self.seed(),
        )
        self._start = manager.resumer.begin_fit(fit)
        with self._start.around_callbacks():
            yield
            manager.leadership.lock_if_elastic_leader(manager)
        self.explain_start(self._start, fit)
        if not self._start.is_complete:
            self._start.release()

    def _note_failure(self) -> None:
        compat.set_first_epoch(self._model, 0)
        self._manager.ending.held, self._manager.stop.is_interrupted = None, False
        if self._unfinished is not None:
            self._unfinished.saved_step = self._manager.stop.interrupted_step
            self._start.end_epoch()
            # Reading from a server that has ended could block.
            self._unfinished.note_failure(self.state, reads_variables=not _has_remote_servers(self.state))

    def _save(self, step: int, logs: Logs = None, *, always: bool = False) -> None:
        """Saves if that is due, and acts on signals. Requires that every callback has processed the last step."""
        if self._lost is not None:
            return self._continue_without(self._lost, step)
        try:
            if not self._manager.save_if_due(step, logs):
                if not always:
                    return
                self._manager.save(step, logs)
        except errors.PeerLostError as error:
            if not self._survive(error.task, logs, has_step_begun=False):
                raise
        if len(self._manager.participants.task_names) == 1:  # Several workers must first agree on a step.
            self._manager.raise_if_interrupted()

    def _survive(self, lost: str, logs: Logs = None, *, has_step_begun: bool) -> bool:
        """Saves without a worker, and returns whether training continues."""
        is_saved = self._survivor.save(lost, logs, has_step_begun=has_step_begun)
        if self.interim is None or not is_saved or not self.state.batch or self.is_stopping:
            return False
        if self.interim.begin(lost, may_train=self._may_train):
            self._lost = lost
        elif not self.is_stopping:
            self.interim.end(self.state.step, has_step_begun=has_step_begun)
        return self._lost is not None

    def _continue_without(self, lost: str, step: int) -> None:
        assert self.interim is not None
        self.state.step = step
        if not self.interim.continues(may_train=self._may_train):
            if self._survivor.save(lost, has_step_begun=False) and not self.is_stopping:
                self.interim.end(step, has_step_begun=False)
            raise savable(self.state.strategy).process_group.last_failure

    @property
    def is_stopping(self) -> bool:
        """Whether SIGTERM or Ctrl-C has been deferred."""
        return self._manager.stop.received or self._manager.stop.is_interrupted

    @property
    def _may_train(self) -> bool:
        """The end of an epoch needs all workers."""
        return not (self.is_near_end_of_epoch() or self.is_stopping)

    def settings(self) -> Settings:
        """Returns the settings with which the call starts."""
        return self.state.current_settings()

    def seed(self) -> int | None:
        """See `Fit`."""
        return None if generated_seed.is_in_force() else compat.global_seed()

    def requires_settings(self) -> bool:
        """See `Fit`."""
        return False

    def explain_start(self, start: FitStart, fit: Fit) -> None:
        """Logs the plan, and what else the user must know about the start of the call."""
        if start.plan.saved and self.state.settings is fit.settings:
            self._manager.resumer.report_changes(fit.settings, start.plan.saved)
        report.log(start, self.state, self._params["epochs"])

    def saves_final_state(self) -> bool:
        """Returns whether the end of the call is saved even if no save is due."""
        return True

    def epoch_begins(self, epoch: int) -> None:
        """Notes the epoch."""
        compat.set_first_epoch(self._model, 0)
        self.state.epoch, self.state.batch = epoch, self._reading.first_step
        self._is_epoch_compared = False

    def step_begins(self, step: int) -> None:
        """See `FitInput.step_begins`."""
        if self._resumes and self._unfinished is None:
            self._unfinished = unfinished.UnfinishedFit(self.state)
            unfinished.of_model(self._model)[self._manager.directory.path] = self._unfinished
        if self.state.fit_input is not None and self.state.has_input_of_fit:
            self.state.fit_input.step_begins()

    def step_runs(self) -> None:
        """See `FitStart.step_runs`."""
        if not self._has_stepped:
            self._start.step_runs()

    def step_abandoned(self, lost: str) -> bool:
        """Saves the previous step. The first one of an epoch has begun a pass that no checkpoint can describe."""
        return self.state.batch > 0 and self._lost is None and self._survive(lost, has_step_begun=True)

    def is_protected(self) -> bool:
        """Returns whether the other workers would keep the current step if one were lost now."""
        return self._manager.leadership.is_elastic or self._survivor.can_save()

    def is_near_end_of_epoch(self) -> bool:
        """Returns whether at most two steps remain. Workers take one to agree on a save."""
        if self._manager.leadership.is_elastic:  # They also regroup during validation.
            return False
        length = self._params.get("steps") or self._reading.counted_batches
        return length is not None and 0 < self.state.batch >= length - 2

    def step_ended(self) -> None:
        """Notes that a step was done; at the end of data of unknown length Keras begins one that is not."""
        self._require_tracked_input()
        self._reading.step_ends()
        self._manager.resumer.forget_restore()
        if not self._has_stepped:
            self._has_stepped = True
            self._survivor.compare()
        if not self._is_epoch_compared:
            self._is_epoch_compared = True
            self._survivor.compare_callbacks()
        if self._model.stop_training and not self._is_last_step(self._reading.step):
            metrics = [variable.numpy() for variable in self._model.metrics_variables]
            self.state.stopped_within = {
                "batch": self._reading.step,
                "metrics": metrics,
                "log_files": log_files.positions(self._list.callbacks),
            }

    def _is_last_step(self, batch: int) -> bool:
        return self._params.get("steps") is not None and batch >= self._params["steps"]

    def _require_tracked_input(self) -> None:
        if not self._reading.has_begun:
            raise ValueError(
                "`fit` does not read the dataset of the TrainingState, so its position cannot be saved. Pass "
                "`state.dataset`, or a tf.data transformation of it, to `fit`, or create the state without a dataset."
            )

    def _after_step(self, num_steps: int) -> None:
        """Saves between two steps; the last step of an epoch is saved when the epoch has ended."""
        state = self.state
        state.batch = self._reading.step
        if self._is_last_step(state.batch):
            state.step += num_steps
        else:
            self._save(state.step + num_steps)

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """Saves if that is due, after the last epoch, and after every epoch for `BestN`; never after a failure."""
        with self._interrupts.watching():
            yield
            self._end_epoch(epoch, logs)

    def _end_epoch(self, epoch: int, logs: Logs) -> None:
        manager, state = self._manager, self.state
        self._start.end_epoch()
        self._require_tracked_input()
        manager.resumer.forget_restore()
        state.step += self._reading.take_untold_steps()
        state.epoch, state.batch, self._last_logs = epoch + 1, 0, logs
        stopped = self._model.stop_training
        reason = why_failed(self._model, logs) if stopped else None
        if reason is not None:
            manager.failed(reason)
        elif stopped or epoch + 1 >= self._params["epochs"]:
            self._warn_of_missing_metrics(logs or {})
            self._finish(logs)
        else:
            self._warn_of_missing_metrics(logs or {})
            self._save(state.step, logs, always=bool(self._metrics))
        manager.interrupted()

    def _finish(self, logs: Logs) -> None:
        """Saves the final state, or holds the current one if `on_train_end` or the optimizer can still change it."""
        manager, state = self._manager, self.state
        state.calls.finished[state.fit - 1 :] = [self._record(is_saved=True)]
        state.ends_fit = True
        if (
            not object_graph.matches(EARLIER_FITS, state.allow_missing)
            and len(state.calls.saved_steps()) == _MANY_FITS
        ):
            logging.warning(
                "%s keeps the final state of each of %d calls of `fit`, so that a restart can repeat the code between "
                "them. If that code reads no weights, pass allow_missing=[%r] to TrainingState to save disk space.",
                manager.directory.path, _MANY_FITS, EARLIER_FITS,
            )  # fmt: skip

        def save() -> None:
            if self.saves_final_state():
                manager.save(state.step, logs)
            elif not manager.save_if_due(state.step, logs):
                state.calls.finished[-1] = self._record(is_saved=False)
                return
            manager.leadership.confirm_save(lambda: manager.save(state.step, logs))

        if not compat.changes_at_train_end(self._model, self._list.callbacks):
            return save()
        manager.ending.hold()
        self._save_at_end = save

    def _record(self, *, is_saved: bool) -> FinishedFit:
        assert self.state.position is not None
        history = self._model.history
        return FinishedFit(
            step=self.state.step,
            epochs=self._params["epochs"],
            is_saved=is_saved,
            is_stopped=bool(self._model.stop_training),
            history=(list(vars(history).get("epoch", ())), _plain(history.history)),
            logs=self._last_logs and _plain(self._last_logs),
            passes=self.state.position.passes_since(self._start.num_passes_before),
            validation_passes=self.state.fit_input.validation_passes() if self.state.fit_input else (),
        )

    def _warn_of_missing_metrics(self, logs: dict[str, Any]) -> None:
        missing = [name for name in self._metrics if name not in logs]
        if missing and not self._callback._has_warned:
            self._callback._has_warned = True
            logging.warning(
                "`BestN` ranks by %s, which this epoch did not log: this checkpoint cannot be kept as one of the "
                "best. Use one of the logged metrics: %s.",
                " and ".join(missing),
                ", ".join(logs) or "no metrics",
            )

    @contextlib.contextmanager
    def ending(self, logs: Logs) -> Iterator[Logs]:
        """Saves what `on_train_end` changes, waits for the last save, and acts on SIGTERM or an interrupt."""
        manager = self._manager
        with self._interrupts.watching():
            with self._ending(logs) as final_logs:
                yield final_logs
            digests = weight_digests.of_model(self._model)
            edits.settle(self._model, edits.TRAINED, digests)
            manager.end_fit()
            manager.raise_if_interrupted()
        self._interrupts.close()
        manager.raise_if_interrupted()  # One may have arrived since the last check.
        self._start.end(digests)

    @contextlib.contextmanager
    def _ending(self, logs: Logs) -> Iterator[Logs]:
        manager, state, start, record = self._manager, self.state, self._start, self._start.plan.record
        compat.set_first_epoch(self._model, 0)
        if len(state.calls.finished) < state.fit:
            is_known = start.is_complete and (record is not None or start.restored is None)
            state.calls.finished.append(record if is_known else self._record(is_saved=start.is_complete))
        try:
            with self._saving_the_end():
                yield copy.deepcopy(record.logs) if start.is_complete and record else logs
        finally:
            assert state.position is not None
            state.position.reading = state.callbacks = state.stopped_within = self._save_at_end = None
            state.ends_fit = False
            if state.fit_input is not None:
                state.fit_input.close()
            if state.has_input_of_fit:
                state.position.close()
            self._has_final_state, manager.ending.held = start.restored is not None, None
            start.release()

    @contextlib.contextmanager
    def _saving_the_end(self) -> Iterator[None]:
        try:
            with edits.at_train_end(self._model, self._list.callbacks if self._save_at_end else []) as edited:
                yield
        except BaseException:
            # Other workers may be waiting in their own callbacks, so only a single one can still save.
            if self._save_at_end is not None and len(self._manager.participants.task_names) == 1:
                with contextlib.suppress(errors.TfdistError):
                    self._save_at_end()
            raise
        if self._save_at_end is not None:
            self._manager.ending.add_final_state(is_edited=bool(edited))
            self._save_at_end()
        else:
            self._start.restore_end()


def _plain(logs: dict[str, Any]) -> dict[str, Any]:
    """Returns a copy of the entries that can be saved."""
    kept = {}
    for name, value in logs.items():
        with contextlib.suppress(TypeError):
            kept[name] = plain_data.decode(plain_data.encode(value))
    return kept


def _has_remote_servers(state: TrainingState) -> bool:
    has_servers = savable(state.strategy).saved_ledger is not None
    return has_servers and not runs_in_this_process(state.strategy.worker_threads.specification)


def _applied(model: keras.Model) -> int | None:
    iterations = getattr(model.optimizer, "iterations", None)
    return None if iterations is None else int(iterations.numpy())


def _require_state_of(model: keras.Model, state: TrainingState) -> None:
    if state.model is not model:
        raise ValueError(
            "The callback's TrainingState belongs to a different model than the one that `fit` trains. Create it "
            "with `TrainingState(model=model, dataset=...)`."
        )
