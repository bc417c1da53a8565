"""Which row comes next, and how does a new process get there?

Two ways. *Replay*: the order of a pass over the data is the same each time it is opened, so the number of the pass and
the batches read from it say it all; the new process opens as many passes and reads over those batches. *Iterator*: the
state of the `tf.data` iterator itself is saved, buffers and all, where the pipeline can be saved.

Keras' `fit` tells the position through `EpochReading`, a custom loop by iterating over `TrainingState.dataset`.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.base.contracts import CountedDataset, ResumablePass, SourcedDataset
from tfdist_ext._src.checkpoint.format.saved_position import ITERATOR, REPLAY, SavedPosition
from tfdist_ext._src.checkpoint.state import earlier_passes
from tfdist_ext._src.checkpoint.state.input_changes import InputDescription
from tfdist_ext._src.checkpoint.state.input_description import describe
from tfdist_ext._src.checkpoint.state.input_order import InputOrder
from tfdist_ext._src.checkpoint.state.pass_order import (
    Skipping,
    changes_pass_order,
    pipelines_of,
    restored_iterator_may_hang,
    skipping,
    why_replay_is_needed,
)
from tfdist_ext._src.data.preprocessing.skipping import Progress


class InputPosition:
    """Where reading stands in one dataset.

    Args:
        dataset: `tf.data.Dataset`, or a distributed dataset of a strategy.
        how: "replay" or "iterator".
        current_epoch: Returns the epoch of the training state.
        strategy: See `InputOrder`.

    Attributes:
        dataset: The dataset for the user's loop or for `fit`; iterating over it counts.
        pipeline: What training reads: the given dataset, or the transformation of it that `fit` received.
        how: "replay" or "iterator"; "replay" if TensorFlow cannot restore the iterator.
        requested_how: The argument `how`.
        on_first_pass: Called before training opens its first pass, or None.
        between_passes: Called with the number of passes so far, around each one that a resume replays or reopens.
        may_skip_preprocessing: Whether a resume tries to skip batches without preprocessing them.
        num_opened: Iterators opened so far.
        num_batches: Batches taken from the last of them.
        observers: Functions that get each batch that a custom loop takes.
        reading: Set while a `fit` with our callback runs.
        num_readings: The number of such calls that have begun.
        distributed_by_keras: What the latest Keras loop iterates over, until a `fit` has taken it.
    """

    def __init__(
        self,
        dataset,
        how: str = REPLAY,
        current_epoch: Callable[[], int] = int,
        strategy: tf.distribute.Strategy | None = None,
    ):
        if how not in (REPLAY, ITERATOR):
            raise ValueError(
                f'Argument `input_position` must be "{REPLAY}" or "{ITERATOR}"; received {how!r}.'
            )
        if not isinstance(dataset, (tf.data.Dataset, tf.distribute.DistributedDataset)):
            raise TypeError(
                "Argument `dataset` must be a tf.data.Dataset or a distributed dataset; received "
                f"{type(dataset).__name__}. Try tf.data.Dataset.from_tensor_slices(...).batch(...)."
            )
        self.plain = dataset
        self.dataset = _counting(dataset, self)
        self.requested_how = how
        self._given_to_keras = dataset
        self._has_several_pipelines = self._has_reordering_pipeline = False
        self.on_first_pass: Callable[[], None] | None = None
        self.between_passes: Callable[[int], None] = lambda num_opened: None
        self.may_skip_preprocessing = True
        self.num_opened = 0
        self.num_batches = 0
        self.observers: list[Any] = []
        self.reading: Any = None
        self.num_readings = 0
        self.distributed_by_keras: Any = None
        self._current_epoch = current_epoch
        self._strategy = strategy
        self._order: InputOrder | None = None
        # The seed of the copy that training reads, and the number of passes before its first one.
        self._seeding: list[int] | None = None
        self._dataset_of_loop: Any = None
        self._epoch_of_pass = 0
        self._description: InputDescription | None = None
        self._iterator: Any = None
        self._index_of_iterator = 0
        self._resume: tuple[SavedPosition, bool, Any] | None = None
        self._at_opening: dict[str, Any] = {}
        self._at_first_opening: dict[str, Any] | None = None
        # Of each pass that was opened: batches that were asked for, the end of the data counted as one.
        self._asked: list[int] = []
        self._layout: dict[str, Any] | None = None
        self._restored_layout: tuple[dict[str, Any], bool] | None = None
        self._follow(dataset)

    # --- transformations of the dataset ----------------------------------------------------------------------------
    def pipeline_for_keras(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Returns what a Keras loop reads when it receives `self.dataset` or a transformation of it."""
        pipeline = self.plain if dataset is self.dataset else dataset
        self._note_reader(pipeline)
        self._given_to_keras = pipeline
        return pipeline

    def begin_fit(self) -> Any:
        """Tracks the pipeline of the `fit` that is starting, and returns the dataset that it iterates over."""
        self._follow(self._given_to_keras)
        self.between_passes = lambda num_opened: None
        if (
            self._restored_layout is not None
        ):  # The saved count of orders, and sharding by file, hold only for the call that saved them.
            self._restored_layout = (
                {**self._restored_layout[0], "earlier_orders": None, "file_shards": 0},
                self._restored_layout[1],
            )
        dataset, self.distributed_by_keras = self.distributed_by_keras, None
        return self.pipeline if dataset is None else dataset

    @property
    def description(self) -> InputDescription:
        """The description of the pipeline, as it was when it was first needed."""
        self._description = self._description or describe(self.pipeline)
        return self._description

    @property
    def order(self) -> InputOrder:
        """The reproducible form of the pipeline."""
        self._order = self._order or InputOrder(self.pipeline, self._strategy, may_seed=self.how == REPLAY)
        return self._order

    def reproducible(
        self, dataset: Any, saved: SavedPosition | None, distribute: Callable[[Any], Any] | None = None
    ) -> Any:
        """Returns `InputOrder.copy` for a loop that starts, or that continues from a `saved` result of `state`."""
        if self.order.takes_seed and saved and saved.seeding:
            self._seeding = saved.seeding
            self.rewind(saved.asked[: saved.seeding[1]])
        elif self.order.takes_seed:
            is_shared = distribute is not None or isinstance(dataset, SourcedDataset)
            self._seeding = [self.order.new_seed(is_shared=is_shared), self.num_opened]
        return self.order.copy(dataset, self._seeding[0] if self._seeding else None, distribute)

    @property
    def has_conflicting_pipelines(self) -> bool:
        """Whether earlier passes used transformations whose effect on the order cannot be replayed."""
        return self._has_several_pipelines and self._has_reordering_pipeline

    def _note_reader(self, pipeline: tf.data.Dataset) -> None:
        self._has_several_pipelines |= bool(self.num_opened) and pipeline is not self._given_to_keras
        self._has_reordering_pipeline |= pipeline is not self.plain and changes_pass_order(pipeline)

    def _follow(self, pipeline: tf.data.Dataset) -> None:
        self.pipeline = pipeline
        self._description = self._order = self._seeding = self._dataset_of_loop = None
        self._variables = captured_variables([*pipelines_of(self.plain), *pipelines_of(pipeline)])
        self.how = self.requested_how
        if self.how == ITERATOR and (reason := why_replay_is_needed(pipeline)):
            self.how = REPLAY
            logging.log_first_n(logging.WARNING, 'Using input_position="replay": %s.', 1, reason)

    def note_reseeding(self) -> None:
        """Makes the starting `fit` describe and distribute the pipeline again, because its seeds have changed."""
        self._follow(self.pipeline)
        self.order.is_copied = True

    def _note_local_reads(self) -> None:
        """Records how far the chief has read the open pass; one step can consume several batches."""
        if isinstance(self._iterator, ResumablePass):
            index = self._index_of_iterator
            self._asked[index] = self._iterator.num_local_reads or self._asked[index]

    # --- what is saved ---------------------------------------------------------------------------------------------
    def state(self) -> SavedPosition:
        """Returns the position."""
        if self._resume is not None:
            return dataclasses.replace(self._resume[0], how=REPLAY)
        of_workers = isinstance(self._iterator, ResumablePass)
        self._note_local_reads()
        return SavedPosition(
            how=self.how,
            description=self.description.to_plain(),
            num_opened=self.num_opened,
            num_batches=self.num_batches,
            layout=self._layout,
            seeding=self._seeding,
            asked=list(self._asked),
            leases=self._iterator.leases_state() if of_workers else None,
            variables_at_first_opening=self._at_first_opening or {},
            variables_at_opening=self._at_opening,
            variables=self._values(),
        )

    def iterator_to_save(self):
        """Returns the iterator whose state is to be saved, or None under replay.

        Raises:
            ValueError: The iterator has no state that can be saved.
        """
        if self.how == REPLAY or self._iterator is None or self._resume is not None:
            return None
        if not isinstance(self._iterator, compat.Trackable):
            raise ValueError(
                f"The iterator is a {type(self._iterator).__name__}, whose state cannot be saved. Pass "
                f'input_position="{REPLAY}".'
            )
        return self._iterator

    def load(self, state: SavedPosition, *, within: bool, restore_iterator=None) -> None:
        """Goes to a position when the next iterator is opened.

        Args:
            state: What `state` returned, or what `resumed_input.adapted` made of it.
            within: True to go on within the pass that was being read; False to begin the one after it.
            restore_iterator: Gives an iterator the state that was saved with `state`, under "iterator".
        """
        self._resume = state, within, restore_iterator
        # Release 0.1.0 saved no layout. Batches without leases were read in the order of one device.
        is_in_order = within and state.num_batches and state.leases is None
        self._layout = state.layout if state.has_layout else {"legacy_order": not is_in_order}
        self._restored_layout = None if self._layout is None else (self._layout, state.how == ITERATOR)

    def close(self) -> None:
        """Releases the open pass."""
        self._note_local_reads()
        self._iterator, self.between_passes = None, lambda num_opened: None

    def unload(self) -> None:
        """Undoes `load`."""
        self._resume = self._layout = self._restored_layout = None

    def rewind(self, passes: Sequence[int]) -> None:
        """Returns to the moment at which `passes_since(0)` returned `passes`."""
        self._asked, self.num_opened = list(passes), len(passes)
        self._iterator, self.num_batches = None, 0

    def passes_since(self, num_opened: int) -> list[int]:
        """Returns the number of batches that were requested from each pass after the first `num_opened`."""
        self._note_local_reads()
        return self._asked[num_opened:]

    def skip_fit(self, dataset: Any, passes: Sequence[int], *, may_postpone: bool) -> None:
        """Accounts for the passes of a `fit` that completed before a restart.

        Args:
            dataset: What that `fit` iterates over.
            passes: Its result of `passes_since`.
            may_postpone: Whether to defer a slow replay, because the script may not read the data again.
        """
        state = self._resume[0] if self._resume else SavedPosition(how=REPLAY, num_opened=0, num_batches=0)
        self._resume, self._iterator, self.num_batches = None, None, state.num_batches
        self._adopt_layout(dataset)
        self._at_first_opening = state.variables_at_first_opening or self._at_first_opening
        num_before = self.num_opened
        self.num_opened += len(passes)
        self._asked += passes
        pipeline, variables = self.pipeline, self._variables

        def replay() -> None:
            earlier_passes.run_postponed(pipeline)
            assign_variables(variables, state.variables_at_first_opening)
            earlier_passes.replay(
                dataset, pipeline, passes, lambda done: self.between_passes(num_before + done)
            )
            assign_variables(variables, state.variables)

        if may_postpone and skipping(pipeline)[0] == Skipping.READ:
            earlier_passes.postpone(pipeline, replay)
        else:
            replay()

    @property
    def continues_pass(self) -> bool:
        """Whether a custom loop that resumed now would continue the latest pass."""
        if self._resume is not None:
            return self._resume[1]
        has_moved_on = self.is_between_passes and self._current_epoch() != self._epoch_of_pass
        return bool(self.num_opened) and not has_moved_on

    @property
    def is_to_resume_within(self) -> bool:
        """True until a position within a pass that was loaded has been reached."""
        return self._resume is not None and self._resume[1]

    @property
    def is_between_passes(self) -> bool:
        """False while a pass is being read: how far its pipeline has run ahead is then a matter of time."""
        has_ended = bool(self._asked) and self._asked[-1] > self.num_batches
        return not self.num_opened or has_ended or self._is_whole(self.num_batches)

    # --- reading ---------------------------------------------------------------------------------------------------
    def open(self, dataset=None):
        """Opens a pass and counts it; `dataset` is what Keras made of ours."""
        if dataset is None:
            dataset = self.plain
            self._note_reader(dataset)
            if self.pipeline is not dataset:
                self._follow(dataset)
            if self.order.is_copied:
                if self._dataset_of_loop is None or self._resume is not None:
                    self._dataset_of_loop = self.reproducible(
                        dataset, self._resume[0] if self._resume else None
                    )
                dataset = self._dataset_of_loop
        if self.on_first_pass is not None:
            self.on_first_pass()
            self.on_first_pass = None
        self._note_local_reads()
        self._adopt_layout(dataset)
        earlier_passes.run_postponed(self.pipeline)
        self._epoch_of_pass = self._current_epoch()
        self._description = self.description  # Files can change while they are read.
        if self._resume is not None and (iterator := self._reopen(dataset)) is not None:
            self.between_passes(self.num_opened)
            return iterator
        self._at_opening = self._values()
        if self._at_first_opening is None:
            self._at_first_opening = self._at_opening
        self.num_opened += 1
        self._index_of_iterator = len(self._asked)
        self._asked.append(0)
        self.num_batches = 0
        self._iterator = iter(dataset)
        return self._iterator

    def _reopen(self, dataset: Any) -> Any:
        """Goes to the loaded position. Returns the iterator of the interrupted pass, or None to start a new pass."""
        assert self._resume is not None
        (state, within, restore_iterator), self._resume = self._resume, None
        if state.warning:
            logging.warning("%s", state.warning)
        if _shapes(self._variables) != _shapes(state.variables):
            logging.warning(
                "The input pipeline uses other variables than when the checkpoint was saved, so their values may not "
                "be restored. Random generators among them can yield other numbers than in an uninterrupted run."
            )
        if state.how == ITERATOR and restored_iterator_may_hang(self.pipeline):
            state = dataclasses.replace(state, how=REPLAY)  # Saved by an earlier release.
        # The state of an iterator at its end says nothing of the next pass: that one is found by replay.
        is_whole = state.how == ITERATOR and self._is_whole(state.num_batches)
        ended = within and (is_whole or state.has_ended)
        # What a cache keeps was made of these.
        self._at_first_opening = state.variables_at_first_opening or None
        assign_variables(self._variables, self._at_first_opening or {})
        asked, until = state.asked, state.num_opened - (within and not ended)
        passes = [asked[number] if number < len(asked) else 0 for number in range(self.num_opened, until)]
        earlier_passes.replay(
            dataset, self.pipeline, passes, lambda done: self.between_passes(self.num_opened + done)
        )
        self._asked += passes
        self.num_opened += len(passes)
        assign_variables(self._variables, state.variables)
        if ended:
            self._at_opening, self.num_batches = state.variables_at_opening, state.num_batches
            return iter(())
        try:
            return self._open_within(dataset, state, restore_iterator) if within else None
        except StopIteration:
            if state.may_end:
                return self._iterator
            logging.warning(
                "The input has changed since the checkpoint: it ends before batch %d, where training was "
                "interrupted. The interrupted epoch starts over.",
                state.num_batches,
            )
            return None

    def _adopt_layout(self, dataset: object) -> None:
        """Divides the input as the restored run did, in this and all later passes."""
        self._layout = {}
        if isinstance(dataset, SourcedDataset):
            layout, restores_iterator = self._restored_layout or (dataset.input_layout, False)
            if self._restored_layout is not None or self.how == ITERATOR:
                dataset.restore_input_layout(layout, restores_iterator or self.how == ITERATOR)
            self._layout = dataset.input_layout

    def _is_whole(self, num_batches: int) -> bool:
        """Whether so many batches are a whole pass: the state of an iterator at its end says nothing of the next."""
        return isinstance(self.pipeline, tf.data.Dataset) and int(self.pipeline.cardinality()) == num_batches

    def take(self, num_batches: int = 1) -> None:
        """Counts batches that a loop takes."""
        self.num_batches += num_batches
        if self._asked:  # None is open where `fit` was given other data.
            self._asked[-1] += num_batches

    def note_end(self) -> None:
        """Notes that a loop has asked for one batch more than there were."""
        if self._asked:
            self._asked[-1] += 1

    def observed(self, iterator, num_batches: int):
        """Tells the observers of the next batches; returns what yields them. Workers' batches never come here."""
        if not self.observers or isinstance(iterator, ResumablePass):
            return iterator
        batches = list(itertools.islice(iterator, num_batches))
        for batch in batches:
            for observer in self.observers:
                observer(batch)
        return iter(batches) if batches else iterator

    def count_opening(self) -> None:
        """Counts an iterator that somebody else opened on the dataset."""
        earlier_passes.run_postponed(self.pipeline)
        if self._seeding is None:  # A copy with its own seed is not affected.
            self.num_opened += 1
            self._asked.append(0)

    def _open_within(self, dataset, state: SavedPosition, restore_iterator):
        """Opens the pass that was being read, where it was."""
        saved_iterator = state.how == ITERATOR and restore_iterator is not None
        if not saved_iterator:
            assign_variables(self._variables, state.variables_at_opening)
        self._at_opening = state.variables_at_opening
        self.num_opened, self.num_batches = self.num_opened + 1, state.num_batches
        self._index_of_iterator = len(self._asked)
        self._asked.append(self.num_batches)
        leases = state.leases
        num_read = (
            self.num_batches if leases is None else sum(shard["position"] for shard in leases["shards"])
        )
        # An iterator that is saved must have the structure of the one that will be restored.
        may_skip = self.may_skip_preprocessing and ITERATOR not in (self.how, state.how)
        iterator, skipped = earlier_passes.open_at(dataset, num_read if may_skip else 0)
        self._iterator = iterator
        if isinstance(iterator, ResumablePass):
            if leases is None:
                iterator.go_to_batch(self.num_batches)
            else:
                iterator.go_to(leases)
        elif saved_iterator:
            restore_iterator(iterator)
        else:
            if leases is not None:
                self.num_batches = _num_read_in_order(leases)
            progress = Progress(self.num_batches)
            for done in range(skipped, self.num_batches):
                progress.report(done)
                next(iterator)
        return iterator

    def _values(self) -> dict[str, Any]:
        return {name: variable.numpy() for name, variable in self._variables.items()}


def assign_variables(variables: dict[str, tf.Variable], values: dict[str, Any]) -> None:
    """Assigns the values that have the name and the shape of a variable."""
    for name, value in values.items():
        if name in variables and variables[name].shape == value.shape:
            variables[name].assign(value)


def _shapes(values: dict[str, Any]) -> dict[str, tuple[int, ...]]:
    return {name: tuple(value.shape) for name, value in values.items()}


def _num_read_in_order(leases: dict[str, Any]) -> int:
    """Returns how many batches workers of parameter servers have used, if these are the first ones."""
    shards = leases["shards"]
    number = sum(shard["position"] for shard in shards)
    expected = [len(range(shard, number, len(shards))) for shard in range(len(shards))]
    if leases["pending"] or [shard["position"] for shard in shards] != expected:
        raise errors.CheckpointMismatchError(
            "The checkpoint was saved in the middle of an epoch by workers that read at different speeds, but "
            "the current strategy reads batches in order. Resume under parameter servers, or from the end of "
            "an epoch."
        )
    return number


class CountingIterator:
    """What a custom loop gets for `iter(state.dataset)`."""

    def __init__(self, position: InputPosition):
        self._position = position
        self._iterator = position.open()

    def __iter__(self):
        return self

    def __next__(self):
        try:
            batch = next(self._iterator)
        except StopIteration:
            self._position.note_end()
            raise
        self._position.take()
        for observer in self._position.observers:
            observer(batch)
        return batch


def _counting(dataset, position: InputPosition):
    """Returns a shallow copy of a dataset on which `iter` counts."""
    kind: Any = type(dataset)
    counted = copy.copy(dataset)
    counted.__class__ = _counting_kind(kind)
    counted.position = position
    return counted


@functools.cache
def _counting_kind(kind: Any) -> type:
    def iterate(self):
        return CountingIterator(self.position)

    return type(kind.__name__, (kind, CountedDataset), {"__iter__": iterate, "__module__": kind.__module__})


def captured_variables(pipelines: list[tf.data.Dataset]) -> dict[str, tf.Variable]:
    """Returns the variables that functions of a dataset use, such as the state of a random generator."""
    found = {id(variable): variable for one in pipelines for _, variable in compat.dataset_variables(one)}
    return {f"{number}": variable for number, variable in zip(itertools.count(), found.values())}
