"""The checkpoints of one model of a script whose author knows nothing of the checkpoint manager.

What the manager's callback reports as an error, or with advice on its own arguments, becomes a warning in the terms
of the script.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Iterator, Sequence
from typing import Any

import keras
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord, Piece, newest_first
from tfdist_ext._src.checkpoint.format.saved_settings import PLATFORM, changes
from tfdist_ext._src.checkpoint.keras_callback import CheckpointCallback, CheckpointedFit
from tfdist_ext._src.checkpoint.manager import TrainingCheckpointManager
from tfdist_ext._src.checkpoint.policies.default_interval import DefaultInterval
from tfdist_ext._src.checkpoint.policies.save_policies import SavePolicy
from tfdist_ext._src.checkpoint.resume import earlier_calls, report
from tfdist_ext._src.checkpoint.resume.fit_start import Fit, FitStart
from tfdist_ext._src.checkpoint.resume.plan import ChangedCallError
from tfdist_ext._src.checkpoint.state import model_settings
from tfdist_ext._src.checkpoint.state.fit_calls import EARLIER_FITS
from tfdist_ext._src.checkpoint.state.model_settings import Settings
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors import names
from tfdist_ext._src.checkpoint.workers.restored_steps import has_own_disks
from tfdist_ext._src.tools.scripts import model_identity, trial_reports
from tfdist_ext._src.tools.scripts.callback_objects import CallbackObjects
from tfdist_ext._src.tools.scripts.model_choice import Identity

# The final states of a model's first calls are kept: as many as fit into the bytes, within these bounds.
FINAL_STATES_BYTES, MIN_FINAL_STATES, MAX_FINAL_STATES = 2 << 30, 10, 200


class Warnings:
    """Logs each warning of a script once."""

    def __init__(self) -> None:
        self._topics: set[str] = set()

    def is_new(self, topic: str) -> bool:
        """Returns whether nothing has been logged on a topic."""
        return topic not in self._topics

    def once(self, message: str, topic: str = "") -> None:
        """Logs a message, unless one on its topic has been logged. By default the message is the topic."""
        if self.is_new(topic or message):
            self._topics.add(topic or message)
            logging.warning("%s", message)


def changed_script(
    directory: str, model: keras.Model, differences: Sequence[str], folder: str = ""
) -> errors.CheckpointMismatchError:
    """Returns the error for a changed model. Its `folder` is given if the variables may still match."""
    return errors.CheckpointMismatchError(
        f"The checkpoints in {directory} do not match the model `{model.name}`, so the script has changed since they "
        "were saved:\n"
        + "".join(f"  {line}\n" for line in differences[:5])
        + f"Undo the change to resume. To start a new run, pass another directory to `--checkpoints`, or delete "
        f"{directory} on every host."
        + f" To restore the saved variables anyway, delete {folder}/{model_identity.FILE}."
        * bool(folder)
    )


class ModelCheckpoints:
    """Saves and restores all calls of `fit` on one model.

    Args:
        model: The model.
        directory: The directory of the script.
        name: The model's subdirectory.
        policy: When to save; None for `DefaultInterval`.
        warnings: The warnings of the script.
        identity: What to record in the subdirectory; None if its checkpoints may be another model's.
        incremental: See `TrainingCheckpointManager`.
        seed: The global seed with which the script has started.

    Attributes:
        manager: The manager of the subdirectory.
        varying: The settings that training has changed. A call that is skipped does not change them.
    """

    def __init__(
        self,
        model: keras.Model,
        directory: str,
        name: str,
        policy: SavePolicy | None,
        warnings: Warnings,
        identity: Identity | None,
        incremental: bool,
        seed: int | None,
    ) -> None:
        self.directory, self.warnings, self.identity, self.seed = directory, warnings, identity, seed
        self.varying: set[str] = set()
        self.keep, self.first_weights = _Keep(), _FirstWeights()
        state, self.interval = _State(model, warnings, self.first_weights), DefaultInterval()
        self.manager = TrainingCheckpointManager(
            state,
            f"{directory}/{name}",
            save=policy or self.interval,
            keep=self.keep,
            incremental=incremental,
        )

    def note_varying(self) -> None:
        """Compares the settings at the end of a call with those at its start."""
        before, now = (
            self.manager.state.settings or Settings(),
            model_settings.of_model(self.manager.state.model),
        )
        self.varying.update(changes(now.model | now.other, before.model | before.other))

    def participant(self, callbacks: keras.callbacks.CallbackList) -> CheckpointedFit:
        """Returns the participant of the `fit` that has these callbacks."""
        callback = CheckpointCallback(self.manager)
        callback.set_model(self.manager.state.model)
        fit = compat.RunningFit.current()
        assert fit is not None
        callback.set_params(fit.callback_params())
        participant = _CheckpointedFit(self, callback, callbacks)
        self.interval.follow(participant)
        return participant


class _State(TrainingState):
    """A state that saves what it can."""

    def __init__(self, model: keras.Model, warnings: Warnings, first_weights: _FirstWeights) -> None:
        super().__init__(model, allow_missing=[EARLIER_FITS], first_weights=first_weights)
        self._warnings = warnings

    def python_state(self) -> dict[str, Any]:
        reports = trial_reports.saved(() if self.callbacks is None else self.callbacks.given)
        return super().python_state() | {"trial_reports": reports}

    def require(self, pieces: list[Piece]) -> list[Piece]:
        for piece in pieces:
            if not piece.captured:
                kind, _, name = piece.name.partition("/")
                what = {
                    "input": "the order of the training data",
                    "random": "the random numbers of the training step",
                    "callbacks": f"the state of the callback `{name}`",
                }.get(kind, f"`{piece.name}`")
                self._warnings.once(
                    f"Checkpoints cannot hold {what}, so a resumed run may differ from an uninterrupted one: "
                    f"{piece.reason}.",
                    what,
                )
        return pieces


@dataclasses.dataclass
class _FirstWeights:
    """Fingerprints of the weights and the learning rate with which a call started, here and in its checkpoint."""

    current: list[str] = dataclasses.field(default_factory=list)
    saved: list[str] | None = None

    def state_dict(self) -> dict[str, Any]:
        return {"sample": self.current if self.saved is None else self.saved}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.saved = state["sample"]

    @property
    def have_changed(self) -> bool:
        if self.saved is None or compat.global_seed() is None:
            return False
        # Another strategy may build the model at another time.
        return len(self.saved) == len(self.current) and self.saved != self.current


@dataclasses.dataclass
class _Keep:
    """Keeps the final states of the first calls, the newest checkpoint, and a spare one while a call is running."""

    num_final_states: int = MAX_FINAL_STATES

    def keeps(self, records: Sequence[CheckpointRecord]) -> set[int]:
        newest = newest_first(records)
        finals = [record for record in newest if 0 < (record.ended_fit or 0) <= self.num_final_states]
        return {record.step for record in [*finals, *newest[: 1 if finals[:1] == newest[:1] else 2]]}


class _CheckpointedFit(CheckpointedFit):
    states_class = CallbackObjects
    # A script that catches an exception and calls `fit` again must behave as it does without checkpoints.
    resumes_in_process = False
    is_matched = True

    def __init__(
        self, owner: ModelCheckpoints, callback: CheckpointCallback, callbacks: keras.callbacks.CallbackList
    ) -> None:
        super().__init__(callback, callbacks)
        self._owner = owner

    @contextlib.contextmanager
    def beginning(self) -> Iterator[None]:
        weights = self._owner.first_weights
        weights.current, weights.saved = earlier_calls.sample_of_weights(self._model), None
        try:
            with super().beginning():
                yield
        except errors.CheckpointMismatchError as error:
            differences = [line for line in str(error).splitlines() if line.startswith("  ")]
            found = [line.strip() for line in differences] or [str(error)]
            folder = error.path if isinstance(error, ChangedCallError) else ""
            raise changed_script(self._owner.directory, self._model, found, folder) from None
        owner, manager = self._owner, self._manager
        # The directory is locked by now. An elastic worker with its own disk can become a writer later.
        may_write = manager.leadership.is_writer or has_own_disks(self.state.strategy, manager.directory.path)
        if owner.identity and self.state.fit == 1 and manager.participants.index == 0 and may_write:
            model_identity.write(manager.directory.path, owner.identity)

    def settings(self) -> Settings:
        found = super().settings()
        kept = [
            {key: text for key, text in one.items() if key not in self._owner.varying}
            for one in (found.model, found.other)
        ]
        return Settings(kept[0], kept[1] | {PLATFORM: model_identity.platform(self._model)})

    def seed(self) -> int | None:
        return self._owner.seed

    def requires_settings(self) -> bool:
        # Settings may be computed from weights that are missing.
        return self._owner.identity is not None and self._owner.warnings.is_new("missing weights")

    def saves_final_state(self) -> bool:
        model, keep = self._model, self._owner.keep
        if self.state.fit <= MIN_FINAL_STATES:
            return True
        variables = [*model.variables, *getattr(model.optimizer, "variables", ())]
        own = 4 * sum(math.prod(filter(None, variable.shape)) for variable in variables)
        num_bytes = self._manager.participants.gather(own, "size of the model")[0]
        affordable = FINAL_STATES_BYTES // max(1, num_bytes)
        keep.num_final_states = min(MAX_FINAL_STATES, max(MIN_FINAL_STATES, affordable))
        if self.state.fit > keep.num_final_states:
            self._owner.warnings.once(
                f"To limit disk use, checkpoints keep the final weights of only the first {keep.num_final_states} "
                "calls of `fit` on one model. After a restart, code between the later calls that are skipped sees "
                "older weights.",
                "many calls",
            )
        return self.state.fit <= keep.num_final_states

    def explain_start(self, start: FitStart, fit: Fit) -> None:
        saved, record = start.plan.saved, start.plan.record
        if saved:
            trial_reports.restore(start.callbacks.given, saved.trial_reports)
        once, directory = self._owner.warnings.once, self._owner.directory
        new_run = f"To start a new run, pass another directory to `--checkpoints`, or delete {directory} on every host."
        call = f"Call {self.state.fit} of `fit` on the model `{self._model.name}`"
        if not start.is_complete:
            if saved:
                once(f"Resuming from {directory}: step {self.state.step} of the model `{self._model.name}`.")
        elif start.plan.is_stale:
            once(
                f"{call} is skipped, but its final weights are not in {directory}. Until a later call restores its "
                "checkpoint, the script sees older weights than in the first run.",
                "missing weights",
            )
        else:
            once(
                f"Calls of `fit` that had finished are restored from {directory} instead of trained. {new_run}"
            )
        if start.is_complete and record is not None and record.epochs != self._params["epochs"]:
            once(
                f"{call} had finished with epochs={record.epochs}, so epochs={self._params['epochs']} has no "
                f"effect. {new_run}"
            )
        if saved and self._owner.warnings.is_new("missing weights"):
            found = [f"`{path}`" for path in start.lost_edits]
            if (
                self.state.fit > 1 or self._owner.identity is None
            ):  # Otherwise `model_choice` has compared them.
                found[:0] = [
                    report.changes_of_input(self.state, saved) if start.is_complete else "",
                    "the initial weights or the learning rate" * self._owner.first_weights.have_changed,
                    *(
                        one
                        for one in fit.settings.changes_since(saved.settings)
                        if not one.startswith(PLATFORM)
                    ),
                ]
            reason = any(found) * (
                f"{call} is restored from its checkpoint, which does not reflect changes in "
                f"{names.listing(filter(None, found), 5)}. {new_run}"
            )
            if self.state.fit > 1 and saved.platform == self.state.platform:
                is_other_start = start.has_lost_new_edits or self._owner.first_weights.have_changed
                start.require_exact("weights", reason * is_other_start)
            if reason:
                once(reason, "changes")
