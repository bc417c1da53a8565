"""Decides which resumes would not give the result of an uninterrupted run. Pure.

Each function returns the reason, or an empty string.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.state.input_changes import DATA, FILES
from tfdist_ext._src.checkpoint.tensors import names


def other_batches(saved: SavedState) -> str:
    """Returns the reason for Python input whose replay has not found the saved position."""
    return (
        f"The training data yields other batches than before step {saved.step}, so the rest of that pass would skip "
        "some examples and repeat others. Undo changes of the data, and seed its random generators."
    )


def missed_day(saved: SavedState, changes: Collection[str], initial_epoch: int, epochs: int) -> str:
    """Detects a job that trains one more epoch on new data, although the previous such job has not finished.

    Args:
        saved: The checkpoint from which the call continues.
        changes: See `InputDescription.changes_since`.
        initial_epoch: The argument of `fit`.
        epochs: The argument of `fit`.
    """
    was_in_last_epoch = saved.call is not None and saved.epoch + 1 == saved.call["epochs"] < epochs
    has_failed = was_in_last_epoch and not (saved.stopped or saved.ends_fit)
    if {FILES, DATA}.isdisjoint(changes) or not (has_failed or initial_epoch > saved.epoch):
        return ""
    return (
        f"Epoch {saved.epoch + 1} had not finished at step {saved.step}, and this `fit` has other data, which it would "
        f"train on in that epoch too. First rerun the job of that epoch, with its data and epochs={saved.epoch + 1}."
    )


def other_seed(saved: SavedState, seed: int | None) -> str:
    """Detects another run in the directory of an unfinished one."""
    earlier = saved.call and saved.call["seed"]
    if saved.record_of(1) or None in (seed, earlier) or seed == earlier:
        return ""
    return (
        f"The unfinished run that saved step {saved.step} had another random seed than this one. Give each run "
        "its own directory. To resume, set the same seed, or under `tfdist-ext train` put its `seed.json` back."
    )


def lost_callbacks(step: int, pieces: Mapping[str, str]) -> str:
    """Returns the reason for the `SavedState.uncaptured` pieces that the program does not allow to be missing."""
    lines = "".join(f"\n  {name}: {reason}." for name, reason in pieces.items())
    return (
        lines
        and f"Step {step} lacks the state of callbacks that change the training:{lines}\nThat state would start over."
    )


def lost_edits(step: int, paths: Collection[str]) -> str:
    """Returns the reason for weights whose edits the restore has discarded."""
    listed = names.listing((f"`{path}`" for path in paths), 5)
    return listed and (
        f"This run has given {listed} other values than the run that saved step {step}, and the restore discards them. "
        "To keep edits, call `restore_or_initialize()`, then make them, and then call `fit`."
    )
