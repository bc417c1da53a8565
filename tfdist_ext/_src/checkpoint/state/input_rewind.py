"""Rewinds the input to the start of a `fit` that is resumed, so that it can be replayed as in a new process."""

from __future__ import annotations

import weakref
from typing import Any, NamedTuple

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import position_of
from tfdist_ext._src.checkpoint.state import earlier_passes
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext._src.checkpoint.state.pass_order import pipelines_of


class _Mark(NamedTuple):
    passes: list[int]
    counter: int | None


class _Shuffles(NamedTuple):
    """The seeds and the mark of each shuffle of a call. A fixed order has no mark."""

    seeds: list[tuple[int, int]]
    marks: list[_Mark | None]


_SELECTIONS = frozenset({"_TakeDataset", "_SkipDataset", "_ShardDataset"})
# By call. A notebook's cell may create the dataset again, and free the earlier one.
_shuffles: dict[tuple[str, int], _Shuffles] = {}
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
        self._nodes, self._replays_validation = nodes, validation_data is not None
        self._shuffles = {one: seeds for one in originals if (seeds := compat.shuffle_seeds(one))}
        self._stages = [
            one for one in originals if compat.differs_by_pass(one) or compat.captures_datasets(one)
        ]

    def rewind(self, *, warns: bool) -> None:
        """Returns to the `mark` of an earlier run of the call, if there was one. `warns` reports a failure."""
        position = self._position
        self._adopt_drawn_seeds()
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

    def _adopt_drawn_seeds(self) -> None:
        """Makes a dataset that was created again continue the earlier one, if TensorFlow has drawn both their seeds.

        The dataset itself changes, so that its validation data and later calls also read as without the interruption.
        It is then compared with the checkpoint like any other input.
        """
        position, earlier, fit = self._position, _shuffles.get(self._call), compat.RunningFit.current()
        if earlier is None or len(earlier.seeds) != len(self._shuffles):
            return
        pairs = zip(self._shuffles.items(), earlier.seeds, strict=True)
        changed = {stage: (old, new) for (stage, new), old in pairs if old != new}
        if not changed or fit is None or not isinstance(fit.epochs.given, tf.data.Dataset):
            return
        unreplayed = [] if self._replays_validation else pipelines_of(fit.validation_data)
        kinds = set(map(compat.dataset_type_name, self._nodes))
        if (
            any(mark is not None and mark.counter is None for mark in earlier.marks)
            or any(node in self._shuffles for one in unreplayed for node in compat.dataset_nodes(one))
            # A fixed order can split the data. Its other parts, such as the test data, would keep the new seed.
            or (kinds & _SELECTIONS and (None in earlier.marks or "CacheDataset" in kinds))
            or not all(
                old[0] == new[0] and compat.is_drawn_seed(*old) and compat.is_drawn_seed(*new)
                for old, new in changed.values()
            )
        ):
            return
        pipelines = [*self._nodes, position.plain, position.dataset, fit.epochs.data_adapter.get_tf_dataset()]
        try:
            compat.reseed_shuffles(pipelines, {stage: old[1] for stage, (old, _) in changed.items()})
        except (NotImplementedError, tf.errors.OpError, ValueError):
            return
        position.note_reseeding()
        for stage, mark in zip(self._shuffles, earlier.marks, strict=True):
            self._shuffles[stage] = changed[stage][0] if stage in changed else self._shuffles[stage]
            if mark is not None:
                _marks.setdefault(stage, {})[self._call] = mark

    def mark(self) -> None:
        """Records the input before the call reads it."""
        earlier_passes.run_postponed(self._position.pipeline)
        passes = self._position.passes_since(0)
        _marks.setdefault(self._position, {})[self._call] = _Mark(passes, None)
        for stage in self._stages:
            _marks.setdefault(stage, {})[self._call] = _Mark(passes, compat.shuffle_counter(stage))
        if self._shuffles:
            marks = [_marks.get(stage, {}).get(self._call) for stage in self._shuffles]
            _shuffles[self._call] = _Shuffles(list(self._shuffles.values()), marks)
