"""Decides what a call of `fit` does after a restart, without TensorFlow or files.

A checkpoint is known to be intact only when all workers have read it. `select` therefore names the one to read, and
`plan_resume` decides from what was found. docs/design/exact-resume.md has the same decisions as a table.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tfdist_ext._src.base import errors
from tfdist_ext._src.checkpoint.format.saved_settings import PLATFORM, SavedSettings, changes
from tfdist_ext._src.checkpoint.format.saved_state import FinishedFit, SavedState
from tfdist_ext._src.checkpoint.resume import stock_position
from tfdist_ext._src.checkpoint.state.fit_calls import EARLIER_FITS

Action = enum.Enum("Action", "START CONTINUE RETURN_FINISHED BEGIN_PHASE TAKE_OVER REFUSE")
WITHOUT_END = (
    "This checkpoint was saved after its `fit` had returned, and the final state of that call is missing. The "
    "callbacks and the History are reset, and training continues from the weights with which the call returned."
)
LATER_CALL = (
    "This checkpoint belongs to a later call of `fit` than the first. A script that repeats these calls can leave the "
    "restore to `fit`: remove `restore_or_initialize()`, or pass the dataset to `TrainingState`."
)


class Source(enum.Enum):
    """Where the state of a call comes from."""

    MEMORY = "no checkpoint"
    LOOP = "the newest checkpoint, which a custom loop saved before the first call"
    OWN = "the newest intact checkpoint of this call"
    END = "the final state of this call, which had finished before the restart"
    STOCK = "the latest `tf.train.Checkpoint`"


class ChangedCallError(errors.CheckpointMismatchError):
    """The variables match the checkpoint, but the layers, the losses or the optimizers do not."""


class Saved(NamedTuple):
    """What the directory holds for a call.

    Attributes:
        newest: The newest checkpoint or the one that the script has restored; None if this process is ahead of all.
        own: The checkpoint that `select` has named, or None if it could not be read.
        damage: Why it could not be read, or an empty string.
        has_overwritten: Whether the attempt has overwritten variables.
        directory: The path, for messages.
        counters: The counters of epochs and steps in a stock checkpoint, by keyword.
    """

    newest: SavedState | None
    own: SavedState | None = None
    damage: str = ""
    has_overwritten: bool = False
    directory: str = ""
    counters: Mapping[str, int] = {}


@dataclasses.dataclass(frozen=True)
class Call:
    """A call of `fit`.

    Attributes:
        number: Its number in the script, from 1; see `numbering`.
        epochs: The argument of `fit`.
        initial_epoch: The argument of `fit`.
        continues_stopped: Whether to continue a run that a callback had stopped.
        needs_final_states: Whether the code after a skipped call needs the state with which that call ended.
        required: The settings of the model, if a later call is refused when its checkpoint has other ones.
        lengths: How the input is read. Only a stock checkpoint needs it.
    """

    number: int
    epochs: int
    initial_epoch: int = 0
    continues_stopped: bool = False
    needs_final_states: bool = True
    required: SavedSettings | None = None
    lengths: stock_position.Lengths = dataclasses.field(default_factory=stock_position.Lengths)


class Process(NamedTuple):
    """What the process has done before a call.

    Attributes:
        step: The step of the state in memory.
        may_resume: False once it has trained or saved.
        is_skipping: Whether it has skipped the previous call.
        has_restored: Whether the script has restored a checkpoint for this call.
        has_unfinished: Whether an earlier call has trained and then raised.
        is_retry: Whether this call repeats that one.
        interrupted_step: The step that that call saved because of an interrupt, or None.
    """

    step: int = 0
    may_resume: bool = True
    is_skipping: bool = False
    has_restored: bool = False
    has_unfinished: bool = False
    is_retry: bool = False
    interrupted_step: int | None = None


@dataclasses.dataclass(frozen=True)
class Plan:
    """What a call does, and why.

    Attributes:
        action: What to do.
        reason: The line for the log, or the message of the error.
        is_routine: Whether the line is of no interest to most users.
        warnings: What else the user must know.
        saved: The record from which the call continues or returns, or None.
        record: The record of this call from before the restart, or None.
        is_skipped: Whether the script had run beyond this call.
        is_stale: Whether the call is skipped, and its final state is not available.
        is_cut_short: Whether a callback had stopped the call before its last epoch.
        reads_ahead: Whether to restore a later call's checkpoint, the closest state in case the script ends early.
        position: Where a call continues from a stock checkpoint, or None for its beginning.
        error: The type of a refusal.
    """

    action: Action
    reason: str
    is_routine: bool = False
    warnings: tuple[str, ...] = ()
    saved: SavedState | None = None
    record: FinishedFit | None = None
    is_skipped: bool = False
    is_stale: bool = False
    is_cut_short: bool = False
    reads_ahead: bool = False
    position: stock_position.Position | None = None
    error: type[errors.CheckpointError] = errors.CheckpointCorruptError


def select(newest: SavedState | None, call: Call, process: Process) -> Source:
    """Returns what to read. A checkpoint is restored only in the call that saved it."""
    if newest is None:
        return Source.STOCK if call.number == 1 and process.may_resume else Source.MEMORY
    if newest.fit < call.number:
        return Source.LOOP if call.number == 1 else Source.MEMORY
    # A script that saves after its last `fit` can still be given more epochs.
    record = newest.record_of(call.number)
    is_saved_after = record is not None and not newest.ends_fit and call.epochs <= record.epochs
    return Source.END if newest.fit > call.number or is_saved_after else Source.OWN


def plan_resume(saved: Saved, call: Call, process: Process) -> Plan:
    """Returns what a call does."""
    source, own = select(saved.newest, call, process), saved.own
    if own and call.required and call.number > 1:
        is_comparable = own.settings.other.get(PLATFORM) == call.required.other[PLATFORM]
        if is_comparable and (found := changes(call.required.model, own.settings.model)):
            lines = "\n".join(f"  call {call.number} of `fit`: {one}" for one in found.values())
            return Plan(Action.REFUSE, lines, error=ChangedCallError)
    if source is Source.END:
        return _skip(saved, call, process)
    if own is not None:
        is_stock = source is Source.STOCK
        return _take_over(own.step, saved.counters, call) if is_stock else _continue(own, call, process)
    if saved.damage and call.number == 1:
        return Plan(Action.REFUSE, saved.damage)
    if saved.damage and saved.has_overwritten:
        return Plan(
            Action.REFUSE,
            f"No checkpoint of call {call.number} of `fit` in {saved.directory} is intact, and reading them has "
            "overwritten variables. Delete those that were reported as unusable, and restart: the call then starts "
            "from its beginning.",
        )
    return _train_from_memory(source, call, process)


def has_finished(newest: SavedState, call: Call) -> bool:
    """Returns whether the newest checkpoint is the result of a call, which would then train nothing."""
    if newest.fit != call.number:
        return False
    record = newest.record_of(call.number)
    is_stopped = record is not None and record.is_stopped and not call.continues_stopped
    return is_stopped or call.epochs <= (newest.epoch if record is None or newest.ends_fit else record.epochs)


def other_run(directory: str, differences: Sequence[str], process: Process) -> str:
    """Returns the message for a call that differs from the one that has finished in its directory."""
    return (
        f"{directory} holds the result of a finished `fit` that differs from this one in:\n"
        + "".join(f"  {line}\n" for line in differences)
        + "Give each model, fold or trial its own directory"
        + ", and create this model again" * process.has_restored
        + ". To train the saved model further, raise `epochs`. To only use it, call `restore_or_initialize()` "
        "instead of `fit`."
    )


def needs_end(plan: Plan) -> bool:
    """Returns whether a call is extended from a `save()` after its end, which lacks the state of its callbacks."""
    saved, record = plan.saved, plan.record
    if plan.action is not Action.CONTINUE or saved is None or record is None:
        return False
    return record.is_saved and not saved.ends_fit and saved.step == record.step


def instead_of_mismatch(newest: SavedState | None) -> Plan | None:
    """Returns what a script gets that restores before its first call, and whose model does not match `newest` yet."""
    record = newest.record_of(1) if newest and newest.fit > 1 else None
    if newest is None or record is None or not record.is_saved:
        return None
    return Plan(
        Action.RETURN_FINISHED,
        f"Step {newest.step} belongs to call {newest.fit} of `fit` and does not match the model yet, so it is restored "
        f"when that call starts. Restored step {record.step}, the end of the first call, instead.",
        record=record,
    )


def missing_final_state(directory: str, number: int, record: FinishedFit) -> str:
    """Returns the message for a final state that cannot be read."""
    return (
        f"The checkpoint of step {record.step} in {directory} is missing or damaged. It holds the state with which "
        f"call {number} of `fit` ended, which the code after that call may read. Put it back, or pass "
        f"allow_missing=[{EARLIER_FITS!r}] to TrainingState if no such code needs it."
    )


def _train_from_memory(source: Source, call: Call, process: Process) -> Plan:
    action = Action.START if call.number == 1 else Action.BEGIN_PHASE
    if not process.has_unfinished:
        origin = source if source is Source.LOOP else Source.MEMORY
        return Plan(action, f"Call {call.number} of `fit` starts from {origin.value}.", is_routine=True)
    cause = (
        "it has no checkpoint"
        if process.is_retry
        else "the model was compiled again, or the data or epochs differ"
    )
    return Plan(
        action,
        f"The previous `fit` did not finish and is not resumed, because {cause}. This call starts at epoch "
        f"{call.initial_epoch + 1} with the weights that are already trained. To start over, create the model again "
        "and use a new directory.",
    )


def _continue(own: SavedState, call: Call, process: Process) -> Plan:
    record = own.record_of(call.number)
    if own.stopped and call.continues_stopped:
        own = own.before_stop()
    if own.stopped or own.epoch >= call.epochs:
        is_cut_short = own.stopped and own.epoch - bool(own.stopped_within) < call.epochs
        reason = (
            f"A callback stopped this `fit` at step {own.step}, in epoch {own.epoch} of {call.epochs}, so it trains no "
            "further. To continue it, pass `keras_callback(continue_stopped=True)`."
            if is_cut_short
            else f"The checkpoint of step {own.step} is the end of these {call.epochs} epochs: nothing is left to "
            "train in this `fit`. If it is the last one, raise `epochs` or choose another directory for a new run."
        )
        if (own.epoch, own.batch) > (call.epochs, 0):
            reason = (
                f"The checkpoint of step {own.step} is beyond epochs={call.epochs}, so nothing is left to train, and "
                "this `fit` returns with those later weights. For a shorter run, choose another directory."
            )
        return Plan(Action.RETURN_FINISHED, reason, saved=own, record=record, is_cut_short=is_cut_short)
    reason = (
        f"Resuming call {call.number} of `fit` at step {own.step}, in epoch {own.epoch + 1} of {call.epochs}."
    )
    if process.is_retry and own.step == process.interrupted_step:
        reason = f"Resuming the interrupted `fit` at step {own.step}."
    elif process.is_retry:
        reason = (
            f"The previous `fit` raised an exception. Resuming from the checkpoint of step {own.step}; later steps are "
            "repeated."
        )
    return Plan(Action.CONTINUE, reason, is_routine=process.has_restored, saved=own, record=record)


def _skip(saved: Saved, call: Call, process: Process) -> Plan:
    assert saved.newest is not None
    newest, number, record = saved.newest, call.number, saved.newest.record_of(call.number)
    if record is not None and saved.damage and call.needs_final_states:
        return Plan(Action.REFUSE, missing_final_state(saved.directory, number, record))
    is_stale = saved.own is None and (record is None or record.step != process.step)
    warnings = []
    if record is not None and record.epochs != call.epochs:
        warnings.append(
            f"Call {number} of `fit` finished with epochs={record.epochs} and later training builds on it, so "
            f"epochs={call.epochs} has no effect. To train it further, call `restore_or_initialize({record.step})` "
            "before the first `fit`."
        )
    if is_stale and not (record and record.is_saved):
        warnings.append(
            f"Call {number} of `fit` is skipped, but its final {'state was' if record else 'state and History were'} "
            "not saved, because it failed or ran under an earlier release. Code that reads them before call "
            f"{newest.fit} starts gets other values than before."
        )
    reads_ahead = newest.fit > number == 1 and saved.own is None and not process.is_skipping
    reason = (
        f"Resuming: step {newest.step} belongs to call {newest.fit} of `fit`, so the calls before it are skipped."
        if newest.fit > number
        else f"Resuming: step {newest.step} was saved after call {number} of `fit`, so that call is skipped."
    )
    return Plan(
        Action.RETURN_FINISHED, reason, is_routine=process.is_skipping, warnings=tuple(warnings), saved=saved.own,
        record=record, is_skipped=True, is_stale=is_stale, reads_ahead=reads_ahead,
    )  # fmt: skip


def _take_over(step: int, counters: Mapping[str, int], call: Call) -> Plan:
    if not step and not call.initial_epoch and not counters:
        return Plan(Action.TAKE_OVER, "`fit` starts with the restored variables.", is_routine=True)
    position = stock_position.derive(step, call.initial_epoch, call.epochs, call.lengths, counters)
    if isinstance(position, str):
        return Plan(
            Action.REFUSE,
            f"The `tf.train.Checkpoint` of step {step} {position}. Pass the number of finished epochs to `fit` as "
            "`initial_epoch`. To start at the first epoch, call `warm_start` and save to a new directory.",
            error=errors.CheckpointError,
        )
    reason = (
        f"`fit` continues after {position.epoch} epochs and {position.batch} steps, {position.basis}."
        if position.epoch < call.epochs
        else f"Step {step} has finished {position.epoch} epochs, {position.basis}, so nothing is left to train. "
        "`epochs` is the total; raise it."
    )
    return Plan(Action.TAKE_OVER, reason, position=position)
