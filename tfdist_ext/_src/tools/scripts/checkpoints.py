"""Makes every `fit` of a script resumable.

Each model gets a checkpoint manager and a subdirectory, which `model_choice` selects. A restart runs the script from
the top. Calls that had finished restore their final states instead of training.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
import traceback
from collections.abc import Iterator, Mapping
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.checkpoint.copies.second_copy import SecondCopy
from tfdist_ext._src.checkpoint.format import layout
from tfdist_ext._src.checkpoint.keras_callback import CheckpointCallback
from tfdist_ext._src.checkpoint.policies.save_policies import EverySeconds, EverySteps, SavePolicy
from tfdist_ext._src.checkpoint.resume import earlier_calls
from tfdist_ext._src.checkpoint.state.python_objects import reshuffles
from tfdist_ext._src.checkpoint.stock import files
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.checkpoint.tensors import names
from tfdist_ext._src.checkpoint.workers import participants
from tfdist_ext._src.cluster.discovery.resolver import resolve
from tfdist_ext._src.collectives.stand_in import StandIn
from tfdist_ext._src.step.keras import trainer
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.callbacks import CallbackListener, nested
from tfdist_ext._src.step.loop.participant import Participant, Stage
from tfdist_ext._src.tools.scripts import call_place, model_choice, model_identity
from tfdist_ext._src.tools.scripts.model_checkpoints import ModelCheckpoints, Warnings, changed_script

_SEED_EACH = "seed each by its index, with `keras.utils.set_random_seed(index)` before its first random draw"
_ATTRIBUTE = "_tfdist_ext_checkpoints"
_REPEATED = object()
_script: _Script | None = None


def resume_every_fit(
    directory: str,
    *,
    every_steps: int | None = None,
    every_seconds: float | None = None,
    incremental: bool = False,
    second_copy: SecondCopy | None = None,
) -> None:
    """Saves checkpoints in every later `fit` of this thread, and resumes from those that exist.

    Runs on: every process that runs the script, after the same `keras.utils.set_random_seed` in every run. A second
    call starts over, as a restart does.

    Checkpoints are also saved at the end of each `fit` and on SIGTERM. Without an interval, `DefaultInterval`
    applies.

    Args:
        directory: A directory or an `fsspec` URL.
        every_steps: The number of steps between checkpoints.
        every_seconds: The time between checkpoints.
        incremental: See `TrainingCheckpointManager`.
        second_copy: The result of `collect`, if it has been called.

    Raises:
        ValueError: An interval is not positive.
    """
    global _script
    policy: SavePolicy | None = None if every_seconds is None else EverySeconds(every_seconds)
    if every_steps is not None:
        policy = EverySteps(every_steps) if policy is None else EverySteps(every_steps) | policy
    # The script may change the working directory.
    directory = directory.rstrip("/") if "://" in directory else os.path.abspath(directory)
    _script = _Script(directory, policy, incremental, len(list(traceback.walk_stack(sys._getframe(1)))) - 1)
    _script.second_copy = second_copy
    _install()


def collect(strategy: tf.distribute.Strategy, directory: str) -> SecondCopy | None:
    """Gives the chief the newest checkpoints of all models that any host has. Runs on every worker that saves.

    Returns:
        The copy, or None if this strategy cannot keep one.
    """
    directory = directory.removeprefix("file://").removeprefix("local://")
    second_copy = SecondCopy(participants.of_strategy(strategy), directory, savable(strategy).serving_tasks)
    second_copy.start()
    return second_copy if second_copy.is_possible else None


def start_over(model: keras.Model) -> None:
    """Makes the script's first `fit` resume as after a restart when it is called again. Runs on every worker."""
    assert _script is not None
    participants.start_over(model.distribute_strategy.process_group)
    earlier_calls.forget(model)
    _script.start_over(model)


@functools.cache
def _install() -> None:
    trainer.join_every_loop(lambda loop: () if _script is None else _script.participants(loop))


class _Script:
    """The checkpoints of one run of a script."""

    def __init__(
        self, directory: str, policy: SavePolicy | None, incremental: bool, num_outer_frames: int
    ) -> None:
        self.warnings = Warnings()
        self.second_copy: SecondCopy | None = None
        self._directory, self._policy, self._incremental = directory, policy, incremental
        self._thread = os.getpid(), threading.get_ident()
        self._folders: dict[str, dict[int, model_choice.Folder]] = {}
        self._taken: list[int] = []
        self._num_outer_frames = num_outer_frames
        self._first_seed = compat.global_seed()
        # Setting TensorFlow's seed replaces this object.
        self._seeds = compat.operation_seeds()

    def start_over(self, model: keras.Model) -> None:
        """See the function."""
        self.second_copy, self._folders, self._taken = None, {}, []
        if _ATTRIBUTE in vars(model):
            vars(model)[_ATTRIBUTE] = _REPEATED, vars(model)[_ATTRIBUTE][1]

    def participants(self, loop: loops.Loop) -> list[Participant]:
        """Returns what takes part in a loop that is about to start."""
        if isinstance(savable(loop.strategy).process_group, StandIn):
            return []
        if loop.kind not in ("fit", "train_on_batch"):
            if loop.is_within_fit and not loop.is_validation and reshuffles(loop.arguments.get("x")):
                self.warnings.once(
                    f"A callback calls `{loop.kind}` on a dataset that is shuffled in each pass. Checkpoints do not "
                    "count these passes, so a resumed run reads that dataset in another order.",
                    "passes of callbacks",
                )
            return []
        if (os.getpid(), threading.get_ident()) != self._thread:
            self.warnings.once(
                "Training on other threads or in child processes is not checkpointed, because its order can change. "
                "A restart repeats it."
            )
        elif loops.current() is not None:
            self.warnings.once(
                f"`{loop.kind}` is called inside a callback, where it is not checkpointed. If it trains another model "
                "that later epochs depend on, a resumed run is not exact."
            )
        elif loop.kind == "train_on_batch":
            self.warnings.once(
                "`train_on_batch` is not checkpointed: a restart repeats these steps from the beginning. Only `fit` "
                "resumes."
            )
        else:
            return [_Fit(self, loop)]
        return []

    def checkpoints_of(
        self, model: keras.Model, arguments: Mapping[str, Any], callbacks: keras.callbacks.CallbackList
    ) -> ModelCheckpoints:
        """Returns the checkpoints of a model. The model holds them, so that both are freed together."""
        owner, checkpoints = vars(model).get(_ATTRIBUTE, (None, None))
        if owner is not self:
            place = call_place.describe(self._num_outer_frames)
            task = _lone_task(model)
            identity = model_identity.describe(model, arguments, callbacks, place, self._directory)
            earlier = checkpoints if owner is _REPEATED else None
            identity = (earlier and earlier.identity) or identity  # Training has changed the initial weights.
            strategy = model.distribute_strategy
            is_alone = len(participants.of_strategy(strategy).task_names) == 1
            is_alone = is_alone and savable(strategy).serving_tasks is None
            if self.second_copy is None and not is_alone:
                self.second_copy = collect(strategy, self._directory)
            choice = self._choose(model, task, identity)
            self._explain(model, task, choice)
            self._taken.append(choice.number)
            checkpoints = ModelCheckpoints(
                model, self._directory, layout.model_folder(choice.number, task), self._policy, self.warnings,
                None if choice.kind == "unverified" else identity, self._incremental, self._first_seed,
            )  # fmt: skip
            if earlier is not None:
                checkpoints.manager.state.callback_baselines = earlier.manager.state.callback_baselines
            if self.second_copy is not None and not is_alone:
                checkpoints.manager.second_copy = self.second_copy
            vars(model)[_ATTRIBUTE] = self, checkpoints
        return checkpoints

    def _choose(self, model: keras.Model, task: str, identity: model_choice.Identity) -> model_choice.Choice:
        """Returns the chief's choice on every worker."""
        workers = participants.of_strategy(model.distribute_strategy)
        choice, failure = None, None
        if workers.index == 0:
            try:
                if task not in self._folders:
                    self._folders[task] = model_identity.read_folders(self._directory, task)
                    if not self._folders[task] and files.state_of(open_directory(self._directory)):
                        self.warnings.once(
                            f"{self._directory} holds checkpoints of `tf.train.CheckpointManager`, which are left to "
                            "the script. If it does not restore them, training starts from the beginning. To continue "
                            "from them, copy them to `model-1` in a new directory, and pass that to `--checkpoints`."
                        )
                has_reseeded = compat.operation_seeds() is not self._seeds
                folders = self._folders[task]
                chosen = model_choice.choose(identity, folders, self._taken, has_reseeded=has_reseeded)
                self._warn_of_repeats(identity, chosen, folders, has_reseeded)
                choice = list(chosen)
            except errors.CheckpointError as error:
                failure = error
        found, problem = workers.gather([choice, str(failure)], "the checkpoints of a model", stream="join")[
            0
        ]
        if found is None:
            raise failure or errors.CheckpointError(problem, path=self._directory)
        return model_choice.Choice(*found)

    def _warn_of_repeats(
        self,
        identity: model_choice.Identity,
        choice: model_choice.Choice,
        folders: Mapping[int, model_choice.Folder],
        has_reseeded: bool,
    ) -> None:
        if not has_reseeded and (reason := model_choice.ambiguity(identity, choice.number, folders)):
            self.warnings.once(
                f"Finished models are restored in their order, because {reason}. If the script skips finished work, "
                f"it now gets its first models again. For distinct models, {_SEED_EACH}.",
                "ambiguous",
            )
        if not self._taken and model_choice.repeats_trial(identity, folders):
            self.warnings.once(
                "This trial has the parameters of the first one, because a sampler without a seed starts over after "
                "a restart. To try new ones, set `study.sampler` to a sampler with `seed=len(study.trials)`."
            )

    def _explain(self, model: keras.Model, task: str, choice: model_choice.Choice) -> None:
        own, closest = (
            f"{self._directory}/{layout.model_folder(n, task)}" for n in (choice.number, choice.closest)
        )
        changes, subject = names.listing(choice.changes, 5), f"The model `{model.name}`"
        if choice.kind == "changed":
            raise changed_script(self._directory, model, choice.changes, own)
        twin = f"{subject} has the same settings, data and random numbers as {closest}, apart from {changes}"
        if choice.kind == "repeated":
            raise errors.CheckpointMismatchError(
                f"{twin}, so it would repeat that result. The script has skipped finished work, and its random numbers "
                f"start over after a restart. For distinct models or trials, {_SEED_EACH}. Or do not skip them: "
                "`--checkpoints` restores finished models without training."
            )
        if choice.kind == "twin":
            self.warnings.once(
                f"{twin}. It is trained from the start. If the two should differ, {_SEED_EACH}.", "twin"
            )
        elif choice.kind == "unverified":
            self.warnings.once(
                f"{own} has no {model_identity.FILE}, so it is matched to a model by its order in the script. If the "
                "script has changed or skips finished models, pass another directory to `--checkpoints`.",
                "unverified",
            )
        elif choice.kind == "continued":
            self.warnings.once(
                f"{subject} continues from {own}, which does not reflect changes in {changes}. To start a new run, "
                "pass another directory to `--checkpoints`."
            )
        elif choice.changes:
            self.warnings.once(
                f"{subject} matches no saved one, so it is trained from the start, in {own}. It differs from {closest} "
                f"in {changes}.",
                "new model",
            )


def _lone_task(model: keras.Model) -> str:
    """Returns the name of this task if it trains a model separately from the chief, and otherwise an empty string."""
    of_cluster = tf.distribute.MultiWorkerMirroredStrategy, tf.distribute.ParameterServerStrategy
    if isinstance(compat.strategy_of(model), of_cluster):
        return ""
    cluster = resolve()
    return "" if cluster.is_chief else str(cluster.task)


class _Fit(CallbackListener):
    """Adds checkpoints to one `fit`, unless it has its own."""

    stage = Stage.CHECKPOINTS

    def __init__(self, script: _Script, loop: loops.Loop) -> None:
        self._script, self._model, self._arguments = script, loop.model, loop.arguments
        self._checkpoints: ModelCheckpoints | None = None

    def participants(self, callbacks: keras.callbacks.CallbackList) -> list[Participant]:
        kinds = CheckpointCallback, keras.callbacks.BackupAndRestore
        if any(isinstance(callback, kinds) for callback in nested([callbacks])):
            self._script.warnings.once(
                "A `fit` of this script has its own checkpoint callback or `BackupAndRestore`, so `--checkpoints` does "
                "not apply to it."
            )
            return []
        self._checkpoints = self._script.checkpoints_of(self._model, self._arguments, callbacks)
        return [self._checkpoints.participant(callbacks)]

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        try:
            yield
        except BaseException:
            if self._checkpoints is not None:
                # The script may go on, so the lock and the handler of SIGTERM are released.
                with contextlib.suppress(errors.TfdistError):
                    self._checkpoints.manager.wait()
            raise
        else:
            if self._checkpoints is not None:
                self._checkpoints.note_varying()
        finally:
            if self._checkpoints is not None:
                self._checkpoints.manager.state.forget_fit()
