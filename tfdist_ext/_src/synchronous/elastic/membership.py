"""The part of an elastic worker in one call of `fit`, `evaluate` or `predict`."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import task_comparison
from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.keras_callback import CheckpointCallback, CheckpointedFit
from tfdist_ext._src.checkpoint.state.callback_states import CallbackStates
from tfdist_ext._src.checkpoint.workers import restored_steps
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage
from tfdist_ext._src.synchronous import agreement
from tfdist_ext._src.synchronous.callback_writers import CallbackWriters
from tfdist_ext._src.synchronous.consistency import checks
from tfdist_ext._src.synchronous.elastic.dataset import Pass
from tfdist_ext._src.synchronous.elastic.job import Job
from tfdist_ext._src.synchronous.elastic.state_transfer import StateTransfer
from tfdist_ext._src.synchronous.elastic.step_identity import StepIdentity


class ElasticWriters(CallbackWriters):
    """Elects the writers within transactions, whenever `Membership` asks, and once more at the end of `fit`."""

    def __init__(self, loop: Loop, job: Job):
        super().__init__(loop, job.is_leader, group=None)
        self._job, self._is_fit = job, loop.kind == "fit"

    def _finish(self) -> None:
        if self._is_fit:
            self._job.agree(self.elect)


class Membership(Participant):
    """Keeps this worker in step with the group, and mutes the callbacks while it skips steps to catch up."""

    stage = Stage.MEMBERSHIP

    def __init__(self, loop: Loop, job: Job):
        self._loop, self._job, self._model = loop, job, loop.model
        self._checkpoints: CheckpointedFit | None = None
        self._states: CallbackStates | None = None
        self._epoch = self._step = -1
        self._announced_epoch: int | None = None
        self._is_in_step = False
        # Where training was stopped: the last epoch, and its last step or None.
        self._stopped_at: tuple[int, int | None] | None = None

    @property
    def writers(self) -> CallbackWriters:
        """The output of the loop's callbacks."""
        writers = self._loop.find(CallbackWriters)
        assert writers is not None
        return writers

    def seed(self, *purpose: int) -> np.random.SeedSequence:
        """Returns a seed that is the same on all workers, and differs between loops."""
        return np.random.SeedSequence([self._job.seed or 0, len(self._job.journal), *purpose])

    # The beginning and the end.

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Enters the loop in the job's journal."""
        job, number, shuffles = self._job, len(self._job.journal), itertools.count()
        if not any(self._model is known for known in job.models.values()):
            job.models[number] = self._model
        job.is_between_loops = False
        try:
            with agreement.seeding_shuffles(lambda: self.seed(0, next(shuffles))):
                yield
                self._loop.result = self._end(self._loop.result)
            job.is_between_loops = True
        finally:
            if self._states is not None:
                self._states.files.close()
            if len(job.journal) == number:
                job.journal.append(None)
            job.on_skipping = job.session.waiting.interrupt = lambda: None
            job.session.describe_step = lambda: None

    @contextlib.contextmanager
    def beginning(self) -> Iterator[None]:
        """Meets the other workers, or finds out how far they are."""
        assert self._loop.callbacks is not None
        given = list(self._loop.callbacks.callbacks)
        if any(isinstance(one, keras.callbacks.BackupAndRestore) for one in given):
            raise NotImplementedError(
                "`BackupAndRestore` depends on the chief, so it is unsupported when elastic workers regroup in place. "
                "Use `tfdist_ext.checkpoint.TrainingCheckpointManager`."
            )
        job, writers = self._job, self.writers
        if self._loop.kind == "fit":
            self._checkpoints = self._loop.find(CheckpointedFit)
            own = [one for one in given if isinstance(one, CheckpointCallback)]
            self._states = CallbackStates(given, own, job.callback_baselines)
            self._states.files.watch(self._model)
        job.session.waiting.interrupt = self._exit_if_requested
        job.session.describe_step = self._num_updates
        needed = len(job.journal) + (self._loop.kind != "fit")
        job.wait_for_loop(needed)
        if job.is_skipping_loop:
            self._mute()
        job.agree(writers.elect)
        if job.is_skipping:
            writers.resign()
        job.on_skipping = self._mute
        yield
        if self._states is not None:
            self._states.begun()
            plain_data.dumps(self._states.state(), "callbacks")
        if self._checkpoints is not None:
            self._start_from_newest_checkpoint(self._checkpoints.restored())
        job.agree(lambda group: checks.synchronize(self._model, group, self._loop.kind, is_elastic=True))
        job.wait_for_loop(needed)
        if job.is_skipping:
            self._mute()

    def _end(self, result: Any) -> Any:
        """Returns the loop's result, which is the group's if this worker has skipped the loop."""
        job = self._job
        # No worker may exit while another could still need the results of the last step.
        job.agree(lambda group: None)
        job.wait_for_loop(len(job.journal) + 1)
        if not job.is_skipping:
            job.journal.append(self._outcome(result))
            return result
        outcome = job.skipped_outcome
        if self._loop.kind == "fit" and not (self._checkpoints is not None and self._checkpoints.catch_up()):
            job.has_missed_weights = True
            logging.log_first_n(
                logging.WARNING,
                "%s skipped a `fit` that the other workers have finished, so until it joins them, the script reads "
                "stale weights. To restore the trained ones, pass each `fit` a checkpoint callback with a shared "
                "directory.",
                *(1, job.task_name),
            )
        job.journal.append(outcome)
        if outcome is None or outcome["result"] is None:
            return result
        recorded = plain_data.loads(outcome["result"].encode())
        if self._loop.kind == "evaluate":
            return recorded
        result.epoch, result.history = recorded
        return result

    def _outcome(self, result: Any) -> dict[str, Any] | None:
        if self._loop.kind == "predict":
            return None
        recorded = (vars(result).get("epoch", []), result.history) if self._loop.kind == "fit" else result
        recorded = keras.tree.map_structure(lambda x: x.numpy() if tf.is_tensor(x) else x, recorded)
        try:
            text = plain_data.dumps(recorded, "logs").decode()
        except (
            TypeError
        ):  # A callback has logged an object. Workers that join later get no logs of this loop.
            text = None
        return {"stopped_at": self._stopped_at, "result": text}

    def _start_from_newest_checkpoint(self, own: restored_steps.Restored) -> None:
        """Makes the workers whose disks lack the newest checkpoint receive its state from one that has it."""
        behind: list[str] = []

        def compare(group: ProcessGroup) -> None:
            found = task_comparison.gather(group, own, name="elastic/restored")
            by_task = {
                name: restored_steps.Restored(*one) for name, one in zip(group.task_names, found, strict=True)
            }
            behind[:] = restored_steps.behind(by_task)

        self._job.agree(compare)
        if behind and not self._job.is_skipping:
            self._job.regroup(is_behind=self._job.task_name in behind)

    # Steps.

    def train(
        self, batches: Pass, step: Callable[[], StepIdentity], function: Callable[[], Any]
    ) -> Any | None:
        """Runs the first step of an execution, where workers can join. Returns None if it is skipped."""
        assert self._states is not None
        transfer = StateTransfer(
            model=self._model,
            earlier_models=self._job.models,
            batches=batches,
            step=step,
            callbacks=self._states,
            checkpointed=self._checkpoints.state if self._checkpoints else None,
            before_loading=self._resume_callbacks,
            has_missed_weights=self._job.has_missed_weights,
            sends_files=self._job.session.group.hosts.count > 1,
        )
        self._is_in_step = True
        try:
            logs = self._job.train(self._epoch, self._step, function, transfer)
        finally:
            self._is_in_step = False
        if logs is None:
            self._mute()
            self._stop_where_the_group_did(self._step)
        return logs

    def epoch_begins(self, epoch: int) -> None:
        """Notes the epoch."""
        self._epoch = epoch
        if not self._loop.is_muted:
            self._announced_epoch = epoch

    def step_begins(self, step: int) -> None:
        """Notes the step."""
        self._step = step

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """Compares the workers before the callbacks run, and notes or repeats an early stop afterwards."""
        self._stopped_at = (self._epoch, self._step) if self._model.stop_training else None

        def verify_and_elect(group: ProcessGroup) -> None:
            checks.verify(self._model, group)
            self.writers.elect(group)

        self._job.agree(verify_and_elect)
        yield
        self._stop_where_the_group_did(None)
        if self._model.stop_training and self._stopped_at is None:
            self._stopped_at = epoch, None

    def _stop_where_the_group_did(self, step: int | None) -> None:
        outcome = self._job.skipped_outcome if self._job.is_skipping_loop else None
        if outcome is not None and outcome["stopped_at"] is not None:
            epoch, last = outcome["stopped_at"]
            is_reached = step is None or (last is not None and step >= last)
            self._model.stop_training = self._epoch > epoch or (self._epoch == epoch and is_reached)

    # Callbacks.

    def _mute(self) -> None:
        if not self._loop.is_muted:
            self.writers.resign()
            self._loop.mute()

    def _resume_callbacks(self) -> None:
        assert self._loop.callbacks is not None
        self._loop.unmute()
        if self._announced_epoch != self._epoch:
            self._loop.callbacks.on_epoch_begin(self._epoch, {})
        self._loop.callbacks.on_train_batch_begin(self._step, {})
        self._announced_epoch = self._epoch

    def _exit_if_requested(self) -> None:
        if self._checkpoints is not None:
            self._checkpoints.exit_if_requested(may_save=self._is_in_step)

    def _num_updates(self) -> int | None:
        optimizer = getattr(self._model, "optimizer", None)
        return None if optimizer is None else int(optimizer.iterations.numpy())
