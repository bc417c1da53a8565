"""Rewinds the input to the start of a `fit` that is resumed, so that it can be replayed as in a new process."""

from __future__ import annotations

import weakref
from typing import Any, NamedTuple

import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.checkpoint.state import earlier_passes
from tfdist_ext.checkpoint.state.input_position import InputPosition
from tfdist_ext.checkpoint.state.pass_order import pipelines_of
from tfdist_ext.contracts import position_of


class _Mark(NamedTuple):
    passes: list[int]
    counter: int | None


# By position or stage, and then by call. A dataset can outlive the state and the model that read it.
_marks: weakref.WeakKeyDictionary[Any, dict[tuple[str, int], _Mark]] = weakref.WeakKeyDictionary()


class InputRewind:
    """The start of the input of one call.

    Args:
        position: The position in the training data.
        validation_data: The validation data if a resume replays it, or None.
        call: The checkpoint directory and the number of the call.
    """

    def __init__(self, position: InputPosition, validation_data: object, call: tuple[str, int]) -> None:
        self._position, self._call = position, call
        pipelines = [*pipelines_of(position.pipeline), *pipelines_of(validation_data)]
        nodes = [node for pipeline in pipelines for node in compat.dataset_nodes(pipeline)]
        originals = dict.fromkeys(owner.plain if (owner := position_of(node)) else node for node in nodes)
        self._stages = [
            one for one in originals if compat.differs_by_pass(one) or compat.captures_datasets(one)
        ]

    def rewind(self, *, warns: bool) -> None:
        """Returns to the `mark` of an earlier run of the call, if there was one. `warns` reports a failure."""
        position = self._position
        found = {
            one: mark for one in (position, *self._stages) if (mark := _marks.get(one, {}).get(self._call))
        }
        if not found:
            return
        earlier_passes.run_postponed(position.pipeline)
        position.rewind(next(iter(found.values())).passes)
        found.pop(position, None)
        for stage, mark in found.items():
            if mark.counter is not None:
                compat.set_shuffle_counter(stage, mark.counter)
        is_distributed = not isinstance(position.pipeline, tf.data.Dataset)
        if warns and any(is_distributed or mark.counter is None for mark in found.values()):
            logging.warning(
                "The shuffle order of this dataset cannot be rewound, so it differs from that of an uninterrupted run, "
                "and a resumed epoch may repeat some examples and omit others. To resume exactly, restart the "
                "process."
            )

    def mark(self) -> None:
        """Records the input before the call reads it."""
        earlier_passes.run_postponed(self._position.pipeline)
        passes = self._position.passes_since(0)
        _marks.setdefault(self._position, {})[self._call] = _Mark(passes, None)
        for stage in self._stages:
            _marks.setdefault(stage, {})[self._call] = _Mark(passes, compat.shuffle_counter(stage))
