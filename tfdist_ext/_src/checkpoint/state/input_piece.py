"""Is the position of the input captured: will a new process find the same rows?"""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.format.manifest import Piece
from tfdist_ext._src.checkpoint.format.saved_position import REPLAY
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext._src.checkpoint.state.pass_order import not_in_an_iterator

_HOW = {
    REPLAY: "replay: the passes that were opened and the batches that were read",
    "iterator": "the state of the tf.data iterator",
}


def input_piece(position: InputPosition | None) -> Piece:
    """Says whether the position is captured, and why not.

    Args:
        position: Of the dataset, or None where none was given.
    """
    if position is None:
        why: str | None = "no dataset was given; pass dataset= to TrainingState"
    elif position.has_conflicting_pipelines:
        why = (
            "`state.dataset` is read through several transformations that change its shuffle order differently; apply "
            "`shuffle`, `repeat` and `cache` before passing the dataset to TrainingState"
        )
    else:
        reasons = (_why_not(pipeline, position.how) for pipeline in position.order.pipelines)
        why = next(filter(None, reasons), None)
    if why is None and position is not None:
        return Piece(name="input", captured=True, reason=_HOW[position.how])
    return Piece(name="input", captured=False, reason=why or "")


def _why_not(pipeline: tf.data.Dataset, how: str) -> str | None:
    unordered = compat.unordered_steps(pipeline)
    if unordered:
        return (
            f"{unordered[0]} may give its elements in another order each time; set deterministic=True, or with "
            "TensorFlow Datasets pass read_config=tfds.ReadConfig(shuffle_seed=...)"
        )
    if how == REPLAY:
        # `TextLineDataset` does not list the dataset of its file names as an input.
        sources = [one for one in compat.dataset_nodes(pipeline) if not compat.dataset_inputs(one)]
        parts = [pipeline, *(names for one in sources for names in compat.reader_inputs(one))]
        unseeded = [step for part in parts for step in compat.unseeded_steps(part)]
        return (
            f"{unseeded[0]} generates different random numbers in every process; give it a seed, or call "
            "keras.utils.set_random_seed(...) before the dataset is created"
            if unseeded
            else None
        )
    why = not_in_an_iterator(pipeline)
    return (
        None
        if why is None
        else (
            f"{why}, and an iterator that is restored gives later passes another one; pass "
            f'input_position="{REPLAY}" to TrainingState, or reshuffle_each_iteration=False to the shuffle'
        )
    )
