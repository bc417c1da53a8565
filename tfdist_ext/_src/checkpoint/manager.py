"""When is the state saved, by whom, and which checkpoint does training start from?"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import signal
import time
from collections.abc import Mapping
from typing import Any, NoReturn

from absl import logging

from tfdist_ext._src.base import errors, events, operating_system, process_exit
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.checkpoint import failed_runs, save_job
from tfdist_ext._src.checkpoint.copies.second_copy import SecondCopy
from tfdist_ext._src.checkpoint.fit_ending import FitEnding
from tfdist_ext._src.checkpoint.format import layout, owner_lock
from tfdist_ext._src.checkpoint.format.manifest import Piece
from tfdist_ext._src.checkpoint.incremental import FullSaves, IncrementalSaves, Reduced
from tfdist_ext._src.checkpoint.policies.keep_policies import KeepPolicy, KeepUnion, LatestN
from tfdist_ext._src.checkpoint.policies.pace import Pace
from tfdist_ext._src.checkpoint.policies.save_decision import SaveDecision
from tfdist_ext._src.checkpoint.policies.save_policies import EverySteps, SavePolicy
from tfdist_ext._src.checkpoint.resume import edits
from tfdist_ext._src.checkpoint.resume.executor import Resumer
from tfdist_ext._src.checkpoint.resume.restoring import Reader, Restored
from tfdist_ext._src.checkpoint.state import early_checks
from tfdist_ext._src.checkpoint.state.fit_calls import EARLIER_FITS, FinalStates
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.checkpoint.survivor import Survivor
from tfdist_ext._src.checkpoint.tensors import object_graph
from tfdist_ext._src.checkpoint.workers import joining, preemption, restored_steps, save_part
from tfdist_ext._src.checkpoint.workers.background import BackgroundWriter
from tfdist_ext._src.checkpoint.workers.leadership import Leadership
from tfdist_ext._src.cluster.discovery.evaluator import evaluator_name


class TrainingCheckpointManager:
    """Saves a training state periodically and restores it after a failure.

    Runs on: every worker, which call the same methods at the same steps; under parameter servers on the chief. An
    evaluator may open the same directory and restore from it.

    Args:
        state: What to save.
        directory: A directory or an `fsspec` URL ("s3://bucket/run"). On a shared file system each worker writes its
            own part; otherwise the chief writes everything, and a second host keeps a copy at this path.
        save: When to save: `EverySteps`, `EverySeconds`, `OverheadBudget`, joined by `|`.
        keep: What to keep: `LatestN`, `BestN`, joined by `|`. The final state of each finished `fit` is kept too.
        asynchronous: Whether to write in the background. Training then pays only for reading the variables and for
            copying those that later steps overwrite. Until the commit, a task may hold its variables twice.
        stop_on_sigterm: Whether SIGTERM at any worker makes all of them save at the same step and end with exit code
            143. Takes effect when training begins. With parameter servers, a save on Ctrl-C needs it too.
        incremental: Whether to write only the rows of large variables that changed since the last save or restore,
            and a full checkpoint when that is cheaper. It takes 8 bytes of memory per row. The checkpoints on which a
            kept one builds are kept too.

    Attributes:
        statistics: Counts and seconds so far: `num_saves`, `blocking_seconds`, `waited_seconds` (for a write before),
            `persist_seconds`, `num_bytes` of the last save.

    Example:
        >>> import tempfile
        >>> import tensorflow as tf
        >>> from tfdist_ext.checkpoint import EverySteps, TrainingState
        >>> counter = tf.Variable(0)
        >>> checkpoints = TrainingCheckpointManager(
        ...     TrainingState(counter=counter, allow_missing=["input"]), tempfile.mkdtemp(), save=EverySteps(2)
        ... )
        >>> checkpoints.restore_or_initialize() is None
        True
        >>> [checkpoints.save_if_due(step) for step in (1, 2, 3, 4)]
        [False, True, False, True]
        >>> checkpoints.wait()
        >>> checkpoints.steps()
        [2, 4]

    References:
        Mohan, Phanishayee and Chidambaram, "CheckFreq: Frequent, Fine-Grained DNN Checkpointing", FAST 2021.
        Eisenman et al., "Check-N-Run: a Checkpointing System for Training Deep Learning Recommendation Models",
        NSDI 2022.
    """

    def __init__(
        self,
        state: TrainingState,
        directory: str | os.PathLike[str],
        *,
        save: SavePolicy | None = None,
        keep: KeepPolicy | None = None,
        asynchronous: bool = True,
        stop_on_sigterm: bool = True,
        incremental: bool = False,
    ):
        operating_system.require_posix("`TrainingCheckpointManager`")
        for name, value, kind, example in (
            ("state", state, TrainingState, "TrainingState(model, dataset)"),
            ("save", save, (SavePolicy, type(None)), "EverySteps(500)"),
            ("keep", keep, (KeepPolicy, type(None)), "LatestN(3)"),
            ("incremental", incremental, bool, "True"),
        ):
            if isinstance(value, type) or not isinstance(value, kind):
                raise TypeError(f"Argument `{name}` must be a value such as {example}; received {value!r}.")
        self.state = state
        self.directory = open_directory(directory)
        self.save_policy = save if save is not None else EverySteps(500)
        self.keep_policy = keep if keep is not None else LatestN(3)
        self.statistics: dict[str, float] = {
            "num_saves": 0, "blocking_seconds": 0.0, "waited_seconds": 0.0, "persist_seconds": 0.0, "num_bytes": 0,
        }  # fmt: skip
        self.stop = preemption.StopRequest(
            savable(state.strategy).follow_stops, handles_sigterm=stop_on_sigterm
        )
        self._custom_loop = early_checks.CustomLoop(state, self.stop.listen if stop_on_sigterm else None)
        self.participants = state.participants
        self._asynchronous = asynchronous and not self.participants.reads_together
        self._writer = BackgroundWriter((self.directory.path, self.participants.index))
        self._pace = Pace(time.monotonic())
        self._decision = SaveDecision(self.save_policy, self._pace, self.participants)
        self._joined: Any = None  # `joining.Joined`, once all workers have come.
        self._num_attempts = 0
        self.leadership = Leadership(state.strategy, self.directory.path, self._writer, id(self))
        self._has_written = False
        note_restore = functools.partial(_note_restore, self._pace, self._decision)
        # An evaluator never saves, and its tables are not in memory.
        is_tracked = incremental and not evaluator_name(state.strategy)
        self._saves = IncrementalSaves(self.directory, self.participants) if is_tracked else FullSaves()
        self._reader = Reader(state, self.participants, self.directory, self._saves, note_restore)
        self.resumer = Resumer(state, self._reader)
        if not evaluator_name(state.strategy):
            edits.watch(state.model)
        self.ending = FitEnding(state, self.participants)
        self.second_copy = SecondCopy(
            self.participants, self.directory.path, savable(state.strategy).serving_tasks
        )
        self._is_incremental = incremental

    # --- restoring -------------------------------------------------------------------------------------------------
    def restore_or_initialize(self, step: int | None = None) -> Restored | None:
        """Restores the newest intact checkpoint, if there is one.

        If the directory has only checkpoints of a `tf.train.CheckpointManager`, it restores the latest of those.

        Runs on: every worker, after the model is created and before the first step.

        Args:
            step: The one to restore; None for the newest intact one.

        Returns:
            What was restored, or None where there is no checkpoint yet.

        Raises:
            CheckpointCorruptError: There are checkpoints, and none of them is intact.
            CheckpointMismatchError: The checkpoint does not match the program. The message lists the differences.
        """
        self._writer.wait()
        self._join()
        # SIGTERM is deferred only once training begins: a process that only restores would never act on it.
        if self.state.position is not None and not evaluator_name(self.state.strategy):
            self.state.position.on_first_pass = self._custom_loop.pass_begins
        return self.resumer.restore(step)

    def begin_fit(self, *, restores: bool = True) -> Restored | None:
        """Takes the directory for a `fit`, and starts to act on SIGTERM.

        Args:
            restores: Whether to restore the newest intact checkpoint, unless this process has restored or saved one.

        Returns:
            The restored checkpoint that `fit` resumes from, or None to continue from the state in memory.
        """
        self.stop.listen()
        self._writer.wait()
        self._join()
        if not self.leadership.is_elastic:
            joining.require_own(self.participants, self.directory.path, self)
            # A kill or an earlier release may have left it out of date.
            if self.participants.index == 0 and not (self._has_written and self.directory.read_state_file()):
                self.directory.publish()
        return self.resumer.restore_once() if restores else None

    def survivor(self) -> Survivor:
        """Returns what saves for the `fit` that has begun, if another worker is lost."""
        return Survivor(
            state=self.state, participants=self.participants, directory=self.directory, writer=self._writer,
            sees_directory=self._joined.sees_directory, second_copy=self.second_copy, keep=self._kept,
        )  # fmt: skip

    def _join(self) -> None:
        if self._joined is None:
            joined = joining.join(self.participants, self.directory.path)
            self.second_copy.start(joined.sees_directory)
            self.ending.keeps_copy = self.second_copy.is_kept_here and not self._is_incremental
            self._joined, self._reader.sees_directory = joined, joined.sees_directory

    def _give_directory_back(self) -> None:
        if self.participants.index == 0 and self.leadership.is_writer:
            self.directory.finish()
        owner_lock.give_back(self.directory.path, id(self))

    # --- saving ----------------------------------------------------------------------------------------------------
    def save_if_due(self, step: int, metrics: Mapping[str, float] | None = None) -> bool:
        """Saves if the policy, another worker or SIGTERM requests it.

        Runs on: every worker, after each step.

        Args:
            step: Updates applied.
            metrics: Values to store with the checkpoint, for `BestN` and `tfdist-ext inspect`.

        Returns:
            True if the state was saved.

        Raises:
            CheckpointError: The save before failed, or this one cannot begin.
            SystemExit: With code 143, after SIGTERM and the save.
            KeyboardInterrupt: After Ctrl-C at a parameter server and the save.
        """
        self._join_alone_or_refuse()
        self.stop.listen()
        now = time.monotonic()
        self.state.step = step
        edits.training(self.state.model)
        self._pace.step_ended(step, now)
        self.leadership.update()
        self._writer.raise_error()
        reason, signum = self._decision.made(step, now, self._stop_signal)
        if signum:
            self._save_and_exit(signum, metrics)
        if self.stop.handles_sigterm and savable(self.state.strategy).begins_pause():
            reason = reason or "training pauses until workers return"
        if reason is None:
            self._custom_loop.step_ended(self._lock_directory)
            return False
        logging.info("Saving step %d: %s.", step, reason)
        self._save(metrics)
        return True

    def save(
        self, step: int | None = None, metrics: Mapping[str, float] | None = None, *, wait: bool = False
    ) -> None:
        """Saves now.

        Runs on: every worker, at the same step.

        Args:
            step: Updates applied; None for `state.step`.
            metrics: Values to store with the checkpoint, for `BestN` and `tfdist-ext inspect`.
            wait: Whether to return only after the commit.

        Raises:
            CheckpointError: This save or the one before failed; or, with several workers, it cannot be known whether
                the others save too.
            CheckpointIncompleteError: Something could not be captured, and is not allowed to be missing.
        """
        self._join_alone_or_refuse()
        if step is not None:
            self.state.step = step
        self._save(metrics, waits=wait)

    def failed(self, reason: str) -> None:
        """Ends a failed run without saving, and logs the step from which a restart will resume.

        Runs on: every worker.

        Args:
            reason: Description of the failure.
        """
        self._join_alone_or_refuse()
        if not self.leadership.update():
            return
        self._writer.wait()
        moved, left = failed_runs.set_aside(self.state, self.participants, self.directory)
        self.second_copy.update()
        failed_runs.warn(self.state.step, reason, moved, left, self.directory.path)

    def wait(self, timeout_seconds: float | None = None) -> None:
        """Waits until the last save is committed, and raises its error if it failed.

        Restores the previous SIGTERM handler and releases the directory lock until the next save.
        """
        self._writer.wait(timeout_seconds)
        if self.state.position is not None:
            self.state.position.on_first_pass = None
        self._give_directory_back()
        if not self.stop.received:
            self.stop.stop_listening()

    def end_fit(self) -> None:
        """Waits for the last save and restores the previous SIGTERM handler.

        Raises:
            SystemExit: With code 143, if SIGTERM arrived after the last step.
        """
        self._writer.wait()
        self._give_directory_back()
        self.stop.stop_listening()
        if self.stop.received:
            self.stop.received = False
            savable(self.state.strategy).note_stop()
            raise SystemExit(preemption.EXIT_CODE)

    def raise_if_interrupted(self) -> None:
        """Raises a deferred Ctrl-C. Requires that the current step is saved, or being written."""
        if self.stop.is_interrupted:
            self._save_and_interrupt(None, saves=False)

    def exit_if_requested(self, *, may_save: bool) -> None:
        """Acts on SIGTERM or Ctrl-C while an elastic worker waits for the others.

        Args:
            may_save: Whether the worker is between two training steps, so that its state can be saved first.

        Raises:
            SystemExit: With code 143, if SIGTERM has arrived.
            KeyboardInterrupt: Ctrl-C was deferred.
        """
        if signum := self._stop_signal:
            if may_save and self.state.batch:
                self._save_and_exit(signum, None)
            if signum == signal.SIGINT:
                logging.warning("Stopped without saving. The same command resumes from the last checkpoint.")
                raise process_exit.quiet_interrupt()
            raise SystemExit(preemption.EXIT_CODE)

    def steps(self) -> list[int]:
        """Returns the steps of the existing checkpoints, in order."""
        return sorted({record.step for record in self.directory.records() if record.problem is None})

    def keras_callback(self, *, continue_stopped: bool = False):
        """Returns a callback for `model.fit(..., callbacks=[...])` that restores and saves.

        If the state has a dataset, `fit` must read `state.dataset`.

        Args:
            continue_stopped: Whether a restart continues a run that a callback had stopped, such as a time limit. By
                default such a `fit` counts as finished.
        """
        from tfdist_ext._src.checkpoint.keras_callback import CheckpointCallback

        return CheckpointCallback(self, continue_stopped=continue_stopped)

    def interrupted(self) -> None:
        """Excludes the time until the next step, such as an evaluation, from step timing."""
        self._pace.interrupted()

    def _join_alone_or_refuse(self) -> None:
        """A save needs all workers. Whether the others come, the chief cannot see; that they have come once, it can."""
        if self._joined is not None:
            return
        if len(self.participants.task_names) > 1:
            raise errors.CheckpointError(
                f"All {len(self.participants.task_names)} workers must take part in a checkpoint. Call "
                "`restore_or_initialize()` on every worker before the first save, and `save` or `save_if_due` "
                "on every worker at the same steps; only the chief writes the shared state."
            )
        self._join()

    @property
    def _stop_signal(self) -> int:
        # Under parameter servers the signal may have come to a task that does not train.
        if self.stop.received or (
            self.stop.handles_sigterm and savable(self.state.strategy).stop_was_requested
        ):
            return signal.SIGTERM
        return signal.SIGINT if self.stop.is_interrupted else 0

    def _save_and_interrupt(self, metrics: Mapping[str, float] | None, *, saves: bool) -> NoReturn:
        try:
            if saves:
                self._save(metrics, waits=True)
            self.stop.interrupted_step = self.state.step
            self.end_fit()
        except errors.CheckpointError as error:
            self.stop.interrupted_step = None
            logging.error("The interrupted `fit` could not be saved: %s", error)
            raise KeyboardInterrupt from error
        finally:
            self.stop.is_interrupted = False
        if self.leadership.is_writer:
            logging.warning(
                "Stopped at step %d. Run the same command or `fit` again to continue.", self.state.step
            )
        raise process_exit.quiet_interrupt()

    def _save_and_exit(self, signum: int, metrics) -> None:
        if signum == signal.SIGINT:
            self._save_and_interrupt(metrics, saves=True)
        logging.warning("Received SIGTERM: saving step %d and exiting.", self.state.step)
        try:
            self._save(metrics, waits=True)
        finally:
            self.stop.stop_listening()
        savable(self.state.strategy).note_stop()
        raise SystemExit(preemption.EXIT_CODE)

    def _save(self, metrics, *, waits: bool = False) -> None:
        started = time.monotonic()
        # Between skipped calls of `fit`, a save would hide the later checkpoint.
        is_replaying = self.state.calls.ahead is not None
        if not is_replaying:
            self.resumer.forget_restore()
        if not self.leadership.update() or is_replaying:
            if not is_replaying and restored_steps.has_own_disks(self.state.strategy, self.directory.path):
                restored_steps.leave_trace(self.directory.path)
            self._pace.saved(self.state.step, started, started)
            return
        waited = self._writer.wait()
        part, pieces, problem = self._part(blocks=waits or not self._asynchronous)
        specs, reduced = part.specs, self._saves.reduce(part)

        def done(seconds: float) -> None:
            self._pace.persist_seconds = self.statistics["persist_seconds"] = seconds
            self.statistics["num_saves"] += 1

        step = self.state.step
        events.emit("checkpoint_begun", step=step)
        waits = waits or not self._asynchronous or problem is not None
        if self.leadership.is_writer:  # The keeper of a copy may have failed to get its lock.
            write = self.leadership.guarded(self._job(reduced, specs, pieces, metrics, done).run)
            self._writer.submit(write, gives_way=not waits)
        if problem is not None:
            with contextlib.suppress(errors.CheckpointError):
                self._writer.wait()
            raise problem
        if waits:
            self._writer.wait()
        now = time.monotonic()
        self._pace.saved(step, started, now)
        self.statistics["blocking_seconds"] += now - started
        self.statistics["waited_seconds"] += waited

    def _lock_directory(self) -> None:
        if self.participants.index == 0 and self.leadership.is_writer:
            # A store that has never worked is probably misconfigured; a later failure is an outage.
            task, has_saved = self.participants.task_names[0], self.statistics["num_saves"] > 0
            self.leadership.lock(task, self, may_defer=has_saved)

    def _part(self, *, blocks: bool) -> tuple[save_part.Part, list[Piece], Exception | None]:
        """Returns what this worker brings, the completeness report, and what is wrong with either."""
        failure = None
        try:
            self._lock_directory()
        except Exception as error:
            if len(self.participants.task_names) == 1:
                raise
            failure = error
        part, pieces, problem = self.ending.held or self.ending.capture(blocks=blocks)
        if failure is not None:
            part = dataclasses.replace(part, problem=save_part.text_of(failure))
        return part, pieces, failure or problem

    def _kept(self) -> KeepPolicy:
        if object_graph.matches(EARLIER_FITS, self.state.allow_missing):
            return self.keep_policy
        calls = self.state.calls
        return KeepUnion((self.keep_policy, FinalStates(calls.saved_steps() | calls.restored_steps)))

    def _job(self, reduced: Reduced, specs, pieces: list[Piece], metrics, done) -> save_job.SaveJob:
        self._num_attempts += 1
        is_first, self._has_written = not self._has_written, True
        attempt = f"{self._joined.token}{self._num_attempts:04x}"
        self.statistics["num_bytes"] = reduced.part.num_bytes
        name = layout.folder_name(layout.COMMITTED, self.state.step, attempt)
        return save_job.SaveJob(
            part=reduced.part,
            manifest=save_job.new_manifest(self.state, specs, pieces, metrics, attempt, reduced.bases),
            attempt=attempt,
            directory=self.directory,
            directory_is_shared=all(self._joined.sees_directory),
            participants=self.participants,
            second_copy=self.second_copy,
            keep=self._kept(),
            trained_keys=self.state.trained_keys(),
            is_first=is_first,
            committed=functools.partial(reduced.committed, name),
            done=done,
        )


def _note_restore(pace: Pace, decision: SaveDecision, step: int) -> None:
    # Not a method: the lock of a directory ends with its manager, which must therefore not be in a reference cycle.
    pace.restored(step, time.monotonic())
    decision.next_check = step
