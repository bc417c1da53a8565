"""Adapts a saved input position to the input of the run that resumes."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import SourcedDataset
from tfdist_ext._src.checkpoint.format.saved_position import ITERATOR, REPLAY, SavedPosition
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.state import input_changes
from tfdist_ext._src.checkpoint.state.input_changes import (
    BATCH_SIZE,
    LENGTH,
    VALUES,
    Batching,
    InputDescription,
)
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext._src.checkpoint.state.pass_order import Skipping, pipelines_of, skipping, splits_shuffle
from tfdist_ext._src.checkpoint.workers.participants import Participants

_UNCHECKED = (
    "The checkpoint was saved by an earlier release and does not describe its input. Training resumes at batch {} of "
    "the pass, which is correct only if the batch size, the files and the seeds have not changed."
)
_OPAQUE = (
    "Training resumes at batch {} of an input that cannot be compared with that of the checkpoint, because it uses "
    "Python code or files that are not local. This is correct only if it yields the same examples as before."
)
_SPLIT = (
    "The training data is a part of a `shuffle` that has another order in each pass. If a callback or a custom loop "
    "reads the other part, the resumed run differs from an uninterrupted one. Pass reshuffle_each_iteration=False to "
    "the `shuffle` before `take` or `skip`, which also keeps the two parts from overlapping."
)
_CORRECTED = (
    "The input has changed since the checkpoint: the values of a few examples. Training resumes at the same position, "
    "so those before it take effect in the next pass."
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class ResumedInput:
    """A position in the current input.

    Attributes:
        state: The argument of `InputPosition.load`.
        within: Whether the interrupted pass continues.
        first_step: The first step of the epoch.
        batches_of_pass: The length that Keras had counted, unless the input has changed.
        doubts_length: Whether the input can have changed unnoticed.
        changes: See `InputDescription.changes_since`; of any worker.
    """

    state: SavedPosition
    within: bool
    first_step: int
    batches_of_pass: int | None = None
    doubts_length: bool = False
    changes: Collection[str] = ()


def adapted(
    record: SavedState,
    position: InputPosition,
    dataset: Any,
    participants: Participants,
    *,
    is_verified: bool = False,
    runs_user_code: bool = True,
) -> ResumedInput:
    """Returns where reading continues. Runs on every worker.

    Args:
        record: This worker's record, which has an input position.
        position: The position to load the result into.
        dataset: What training iterates over.
        participants: The workers, which all make the same decision.
        is_verified: Whether the caller compares Python input with that of the checkpoint.
        runs_user_code: Whether the loop runs code that may read other datasets.
    """
    assert record.input is not None
    state, within, first_step = record.input, record.within, record.batch
    current = position.description
    saved = InputDescription.from_plain(state.description) if state.description else None
    own = {} if saved is None else current.changes_since(saved)
    file_shards = state.file_shards
    if file_shards and isinstance(dataset, SourcedDataset):
        dataset.restore_input_layout(state.layout or {}, state.how == ITERATOR)
    if file_shards and file_shards != _layout(dataset).get("file_shards"):
        own["sharding"] = f"the division of the files (they were sharded over {file_shards} workers)"
    example_shards = state.example_shards
    if state.num_opened and example_shards != _layout(dataset).get("example_shards"):
        own["sharding"] = f"the division by `shard_examples` (it was among {example_shards or 'no workers'})"
    changes = {
        key: text
        for one in participants.gather(own, "input changes", stream="restore")
        for key, text in one.items()
    }
    if not changes and is_verified:
        return ResumedInput(
            state=state, within=within, first_step=first_step, batches_of_pass=record.batches_of_pass
        )
    if not changes:
        doubt = (
            _UNCHECKED
            if saved is None
            else _OPAQUE
            if current.is_opaque or current.has_unread_files
            else None
        )
        if doubt is not None and within and state.num_batches:
            state = dataclasses.replace(state, warning=doubt.format(state.num_batches))
        if runs_user_code and not state.seeding and splits_shuffle(position.pipeline):
            state = dataclasses.replace(state, warning=f"{state.warning or ''} {_SPLIT}".strip())
        return ResumedInput(
            state=state,
            within=within,
            first_step=first_step,
            batches_of_pass=record.batches_of_pass,
            doubts_length=saved is None or current.is_opaque,
        )
    state = dataclasses.replace(state, description=current.to_plain())
    resumed = _in_changed_input(dataclasses.replace(record, input=state), changes, saved, position, dataset)
    return dataclasses.replace(resumed, changes=changes)


def _in_changed_input(
    record: SavedState,
    changes: Mapping[str, str],
    saved: InputDescription | None,
    position: InputPosition,
    dataset: Any,
) -> ResumedInput:
    assert record.input is not None
    state, first_step = record.input, record.batch
    if not record.within:
        return ResumedInput(state=state, within=False, first_step=0)
    if set(changes) <= {LENGTH, VALUES}:  # Examples keep their places; a final `take` may have another count.
        warning = _CORRECTED if VALUES in changes else state.warning
        state = dataclasses.replace(state, leases=_without_ends(state.leases), may_end=True, warning=warning)
        return ResumedInput(state=state, within=True, first_step=first_step)
    if saved is None:
        return _within_pass(state, changes, None, first_step)
    # `fit` saves a pass that has ended as the end of an epoch, whereas a custom loop may save it as it is.
    is_whole = state.asked[-1] > state.num_batches or saved.lengths == [state.num_batches]
    if is_whole and position.reading is None and state.leases is None:
        return _after_pass(state, changes, saved, first_step)
    return _within_pass(state, changes, _batchings(state, saved, position, dataset), first_step)


def _after_pass(
    state: SavedPosition, changes: Mapping[str, str], saved: InputDescription, first_step: int
) -> ResumedInput:
    """Continues after a pass that was read to its end: new examples are read, and the same ones are not."""
    if set(changes) != {BATCH_SIZE}:
        return ResumedInput(state=state, within=False, first_step=0)
    enough = state.num_batches * max(saved.batch_sizes, default=1) + 1
    state = dataclasses.replace(state, how=REPLAY, has_ended=True, asked=[*state.asked[:-1], enough])
    return ResumedInput(state=state, within=True, first_step=first_step)


def _within_pass(
    state: SavedPosition,
    changes: Mapping[str, str],
    batchings: tuple[Batching, Batching] | None,
    first_step: int,
) -> ResumedInput:
    leases, num_used = state.leases, state.num_batches
    num_leading = (
        num_used if leases is None or batchings is None else input_changes.num_leading_batches(leases)
    )
    plan = input_changes.continuation(changes, batchings, num_leading, first_step)
    warning = plan.warning
    if plan.num_batches is not None and num_leading < num_used:
        warning = (
            f"The input has changed since the checkpoint: {changes[BATCH_SIZE]}. Training resumes at the first unread "
            "example, and repeats the later ones that faster workers had read."
        )
    state = dataclasses.replace(
        state, how=REPLAY, leases=None, num_batches=plan.num_batches or 0, may_end=True, warning=warning
    )
    return ResumedInput(state=state, within=plan.num_batches is not None, first_step=plan.first_step)


def _layout(dataset: Any) -> Mapping[str, Any]:
    return dataset.input_layout if isinstance(dataset, SourcedDataset) else {}


def _without_ends(leases: dict[str, Any] | None) -> dict[str, Any] | None:
    return leases and {**leases, "shards": [{**shard, "end": None} for shard in leases["shards"]]}


def _batchings(
    state: SavedPosition, saved: InputDescription, position: InputPosition, dataset: Any
) -> tuple[Batching, Batching] | None:
    """Returns both batchings if reopening the pass yields the same sequence of examples as before."""
    current = position.description.batching
    if saved.batching is None or current is None or state.file_shards or state.example_shards:
        return None
    if isinstance(dataset, SourcedDataset) and not dataset.is_one_sequence:
        return None
    if skipping(position.pipeline)[0] == Skipping.READ and any(state.asked[:-1]):
        return None  # The order depends on how far earlier passes were read, which is known only in batches.
    if state.how == ITERATOR and any(map(compat.unseeded_steps, pipelines_of(position.pipeline))):
        return None
    return saved.batching, current
