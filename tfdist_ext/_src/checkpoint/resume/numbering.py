"""Decides which call of the script a `fit` is: the next phase, a repetition of the previous call, or a restart."""

from __future__ import annotations

from typing import NamedTuple


class Previous(NamedTuple):
    """The previous call on the same model and directory in this process, compared with the one that starts.

    Attributes:
        number: Its number, from 1.
        num_finished: The calls that have ended so far.
        epochs: Its `initial_epoch` and `epochs`.
        first_epochs: Those of the first call.
        has_raised: Whether it ended with an exception.
        is_state_new: Whether the script has created another `TrainingState` since.
        is_recompiled: Whether the model has another optimizer.
        is_model_changed: Whether it has another optimizer or other weights on any worker.
        has_same_contents: Whether the input has the same sources and functions on all workers.
        data_differs: Whether the examples differ on any worker, or None if that cannot be decided.
        differs_from_first: Whether they certainly differ from those of the first call.
        epoch: The epoch that the state has reached.
    """

    number: int
    num_finished: int
    epochs: tuple[int, int]
    first_epochs: tuple[int, int]
    has_raised: bool = False
    is_state_new: bool = False
    is_recompiled: bool = False
    is_model_changed: bool = False
    has_same_contents: bool = True
    data_differs: bool | None = False
    differs_from_first: bool = False
    epoch: int = 0


class Numbering(NamedTuple):
    """The number of a call, whether it may restore a checkpoint of an earlier attempt, and what to warn of."""

    number: int
    is_retry: bool = False
    warning: str = ""


def number_call(previous: Previous, epochs: tuple[int, int], *, resumes: bool) -> Numbering | None:
    """Returns the number of a call, or None if its new state restarts the script.

    Args:
        previous: The previous call.
        epochs: The `initial_epoch` and `epochs` of this one.
        resumes: Whether a call that repeats one that raised is resumed.
    """
    following = previous.num_finished + 1
    if not previous.has_raised:
        return _after_return(previous, epochs) if previous.is_state_new else Numbering(following)
    if previous.is_state_new:
        # Another attempt at the whole script starts with the data and the epochs of the first call.
        is_later_cell = previous.differs_from_first or epochs == previous.epochs != previous.first_epochs
        if previous.number == 1 or not is_later_cell:
            return None
    elif previous.is_recompiled:
        return Numbering(max(following, previous.number + 1))
    is_same = epochs == previous.epochs or (epochs[0] == previous.epochs[0] and epochs[1] > previous.epoch)
    if resumes and is_same and previous.has_same_contents:
        return Numbering(min(following, previous.number), is_retry=True)
    return Numbering(following, is_retry=previous.is_state_new)


def _after_return(previous: Previous, epochs: tuple[int, int]) -> Numbering | None:
    following, more_epochs = previous.num_finished + 1, 0 if epochs[0] else epochs[1] - previous.epochs[1]
    if previous.is_model_changed:
        return Numbering(following)
    # In doubt, a call trains all the epochs that it names, unless it only raises `epochs`.
    if not (more_epochs <= 0 if previous.data_differs is None else previous.data_differs):
        return None
    warning = (
        f"This `fit` reads other data than the previous one, so it is a new phase and trains all {epochs[1]} epochs. "
        f"To train only one more epoch, pass initial_epoch={previous.epochs[1]}."
    )
    return Numbering(following, warning=warning if more_epochs == 1 else "")
