"""One call of `fit`, `evaluate` or `predict` on an elastic worker."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext import errors
from tfdist_ext.checkpoint.format import plain_data
from tfdist_ext.checkpoint.keras_callback import CheckpointCallback
from tfdist_ext.checkpoint.state.callback_states import CallbackStates
from tfdist_ext.collectives import ProcessGroup
from tfdist_ext.synchronous.callback_writers import CallbackWriters
from tfdist_ext.synchronous.consistency import checks
from tfdist_ext.synchronous.elastic.dataset import Pass
from tfdist_ext.synchronous.elastic.job import Job
from tfdist_ext.synchronous.elastic.state_transfer import StateTransfer
from tfdist_ext.synchronous.elastic.step_identity import StepIdentity


class Loop(keras.callbacks.Callback):
    """Follows a Keras loop as its last callback, and silences the user's callbacks while the worker skips steps.

    Args:
        job: The job.
        kind: "fit", "evaluate" or "predict".
    """

    def __init__(self, job: Job, kind: str):
        super().__init__()
        self.kind = kind
        self._job = job
        self._list: keras.callbacks.CallbackList | None = None
        self._given: list[keras.callbacks.Callback] = []
        self._checkpoints: CheckpointCallback | None = None
        self._states: CallbackStates | None = None
        self._writers = CallbackWriters(None, is_leader=False)
        self._epoch = self._step = -1
        self._announced_epoch: int | None = None
        self._is_silent = self._is_in_step = False
        # Where training was stopped: the last epoch, and its last step or None.
        self._stopped_at: tuple[int, int | None] | None = None
        self._shuffles = itertools.count()

    @property
    def has_begun(self) -> bool:
        """Whether Keras has begun to call the callbacks."""
        return self._list is not None

    def seed(self, *purpose: int) -> np.random.SeedSequence:
        """Returns a seed that is the same on all workers, and differs between loops."""
        return np.random.SeedSequence([self._job.seed or 0, len(self._job.journal), *purpose])

    def next_shuffle_seed(self) -> np.random.SeedSequence:
        """Returns the seed for the next of Keras' own shuffles."""
        return self.seed(0, next(self._shuffles))

    # The beginning and the end.

    def begin(
        self,
        callbacks: keras.callbacks.CallbackList,
        writers: CallbackWriters,
        call_callbacks: Callable[[], None],
    ) -> None:
        """Meets the other workers or finds out how far they are, and runs the callbacks' `on_*_begin`."""
        self._list, self._given, self._writers = callbacks, list(callbacks.callbacks), writers
        if any(isinstance(one, keras.callbacks.BackupAndRestore) for one in self._given):
            raise NotImplementedError(
                "`BackupAndRestore` depends on the chief, so it is unsupported when elastic workers regroup in place. "
                "Use `tfdist_ext.checkpoint.TrainingCheckpointManager`."
            )
        job, own = self._job, [one for one in self._given if isinstance(one, CheckpointCallback)]
        if self.kind == "fit":
            self._checkpoints = next(iter(own), None)
            self._states = CallbackStates(self._given, own, job.callback_baselines)
        callbacks.callbacks = [*self._given, self]
        job.session.waiting.interrupt = self._exit_if_requested
        job.session.describe_step = self._num_updates
        needed = len(job.journal) + (self.kind != "fit")
        job.wait_for_loop(needed)
        if job.is_skipping_loop:
            self._silence()
        job.agree(writers.elect)
        if job.is_skipping:
            writers.resign()
        job.on_skipping = self._silence
        call_callbacks()
        if self._states is not None:
            self._states.begun()
            plain_data.dumps(self._states.state(), "callbacks")
        job.agree(self._synchronize)
        job.wait_for_loop(needed)
        if job.is_skipping:
            self._silence()

    def end(self, result: Any) -> Any:
        """Returns the loop's result, which is the group's if this worker has skipped the loop."""
        job = self._job
        # No worker may exit while another could still need the results of the last step.
        job.agree(lambda group: None)
        job.wait_for_loop(len(job.journal) + 1)
        if not job.is_skipping:
            job.journal.append(self._outcome(result))
            return result
        outcome = job.skipped_outcome
        if self._checkpoints is not None:
            self._checkpoints.catch_up()
        elif self.kind == "fit":
            logging.log_first_n(
                logging.WARNING,
                "%s skipped a `fit` that the other workers have finished, so until it joins them, the script reads "
                "stale weights. To restore the trained ones, pass a checkpoint callback to each `fit`.",
                *(1, job.task_name),
            )
        job.journal.append(outcome)
        if outcome is None or outcome["result"] is None:
            return result
        recorded = plain_data.loads(outcome["result"].encode())
        if self.kind == "evaluate":
            return recorded
        result.epoch, result.history = recorded
        return result

    def close(self) -> None:
        """Restores the callbacks, also after an error."""
        if self._list is not None:
            self._list.callbacks = self._given
        self._job.on_skipping = self._job.session.waiting.interrupt = lambda: None
        self._job.session.describe_step = lambda: None

    def _outcome(self, result: Any) -> dict[str, Any] | None:
        if self.kind == "predict":
            return None
        recorded = (vars(result).get("epoch", []), result.history) if self.kind == "fit" else result
        recorded = keras.tree.map_structure(lambda x: x.numpy() if tf.is_tensor(x) else x, recorded)
        try:
            text = plain_data.dumps(recorded, "logs").decode()
        except (
            TypeError
        ):  # A callback has logged an object. Workers that join later get no logs of this loop.
            text = None
        return {"stopped_at": self._stopped_at, "result": text}

    def _synchronize(self, group: ProcessGroup) -> None:
        if self._checkpoints is not None:
            steps = [
                int(one[0])
                for one in group.all_gather([self._checkpoints.state.step], name="elastic/restored")
            ]
            if len(set(steps)) > 1:
                found = ", ".join(
                    f"{name}: {step}" for name, step in zip(group.task_names, steps, strict=True)
                )
                raise errors.ConfigurationMismatchError(
                    f"The workers restored different steps ({found}). Any elastic worker may become the one that "
                    "saves, so the checkpoint directory must be on a shared file system or in an object store.",
                    field="checkpoint",
                )
        checks.synchronize(self.model, group, self.kind, is_elastic=True)

    # Steps.

    def train(
        self, batches: Pass, step: Callable[[], StepIdentity], function: Callable[[], Any]
    ) -> Any | None:
        """Runs the first step of an execution, where workers can join. Returns None if it is skipped."""
        assert self._states is not None
        transfer = StateTransfer(
            model=self.model,
            earlier_models=self._job.models,
            batches=batches,
            step=step,
            callbacks=self._states,
            checkpointed=self._checkpoints and self._checkpoints.state,
            before_loading=self._resume_callbacks,
        )
        self._is_in_step = True
        try:
            logs = self._job.train(self._epoch, self._step, function, transfer)
        finally:
            self._is_in_step = False
        if logs is None:
            self._silence()
            self._stop_where_the_group_did(self._step)
        return logs

    def end_epoch(self) -> None:
        """Compares the workers, before the callbacks learn that the epoch has ended."""
        self._stopped_at = (self._epoch, self._step) if self.model.stop_training else None

        def verify_and_elect(group: ProcessGroup) -> None:
            checks.verify(self.model, group)
            self._writers.elect(group)

        self._job.agree(verify_and_elect)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Notes the epoch."""
        self._epoch = epoch
        if not self._is_silent:
            self._announced_epoch = epoch

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        """Notes the step."""
        self._step = batch

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Notes or repeats an early stop."""
        self._stop_where_the_group_did(None)
        if self.model.stop_training and self._stopped_at is None:
            self._stopped_at = epoch, None

    def _stop_where_the_group_did(self, step: int | None) -> None:
        outcome = self._job.skipped_outcome if self._job.is_skipping_loop else None
        if outcome is not None and outcome["stopped_at"] is not None:
            epoch, last = outcome["stopped_at"]
            is_reached = step is None or (last is not None and step >= last)
            self.model.stop_training = self._epoch > epoch or (self._epoch == epoch and is_reached)

    # Callbacks.

    def _silence(self) -> None:
        """Keeps only the callbacks that count steps."""
        assert self._list is not None
        if not self._is_silent:
            self._writers.resign()
        self._is_silent = True
        self._list.callbacks = [*(one for one in self._given if isinstance(one, CheckpointCallback)), self]

    def _resume_callbacks(self) -> None:
        assert self._list is not None
        missed = [one for one in self._given if not isinstance(one, CheckpointCallback)]
        if self._announced_epoch != self._epoch:
            for callback in missed:
                callback.on_epoch_begin(self._epoch, {})
        for callback in missed:
            callback.on_train_batch_begin(self._step, {})
        self._list.callbacks, self._is_silent, self._announced_epoch = (
            [*self._given, self],
            False,
            self._epoch,
        )

    def _exit_if_requested(self) -> None:
        if self._checkpoints is not None:
            self._checkpoints.exit_if_requested(may_save=self._is_in_step)

    def _num_updates(self) -> int | None:
        optimizer = getattr(self.model, "optimizer", None)
        return None if optimizer is None else int(optimizer.iterations.numpy())
