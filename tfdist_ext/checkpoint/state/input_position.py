"""Which row comes next, and how does a new process get there?

Two ways. *Replay*: the order of a pass over the data is the same each time it is opened, so the number of the pass and
the batches read from it say it all; the new process opens as many passes and reads over those batches. *Iterator*: the
state of the `tf.data` iterator itself is saved, buffers and all, where the pipeline can be saved.

Keras' `fit` tells the position through `EpochReading`, a custom loop by iterating over `TrainingState.dataset`.
"""

from __future__ import annotations

import copy
import functools
import itertools
from collections.abc import Callable
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext import compat, errors
from tfdist_ext.checkpoint.state.pass_order import (
    Skipping,
    changes_pass_order,
    pipelines_of,
    restored_iterator_may_hang,
    skipping,
    why_replay_is_needed,
)
from tfdist_ext.contracts import CountedDataset, ResumablePass, SourcedDataset
from tfdist_ext.data.preprocessing.skipping import Progress, skip_ahead

REPLAY, ITERATOR = "replay", "iterator"


class InputPosition:
    """Where reading stands in one dataset.

    Args:
        dataset: `tf.data.Dataset`, or a distributed dataset of a strategy.
        how: "replay" or "iterator".

    Attributes:
        dataset: The dataset for the user's loop or for `fit`; iterating over it counts.
        pipeline: What training reads: the given dataset, or the transformation of it that `fit` received.
        how: "replay" or "iterator"; "replay" if TensorFlow cannot restore the iterator.
        on_first_pass: Called before training opens its first pass, or None.
        num_opened: Iterators opened so far.
        num_batches: Batches taken from the last of them.
        observers: Functions that get each batch that a custom loop takes.
        reading: Set while a `fit` with our callback runs.
    """

    def __init__(self, dataset, how: str = REPLAY):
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
        self._requested_how = how
        self._given_to_keras = dataset
        self._has_several_pipelines = self._has_reordering_pipeline = False
        self.on_first_pass: Callable[[], None] | None = None
        self.num_opened = 0
        self.num_batches = 0
        self.observers: list[Any] = []
        self.reading: Any = None
        self._iterator: Any = None
        self._index_of_iterator = 0
        self._resume: tuple[dict[str, Any], bool, Any] | None = None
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

    def begin_fit(self) -> None:
        """Tracks the pipeline of the `fit` that is starting."""
        self._follow(self._given_to_keras)

    @property
    def has_conflicting_pipelines(self) -> bool:
        """Whether earlier passes used transformations whose effect on the order cannot be replayed."""
        return self._has_several_pipelines and self._has_reordering_pipeline

    def _note_reader(self, pipeline: tf.data.Dataset) -> None:
        self._has_several_pipelines |= bool(self.num_opened) and pipeline is not self._given_to_keras
        self._has_reordering_pipeline |= pipeline is not self.plain and changes_pass_order(pipeline)

    def _follow(self, pipeline: tf.data.Dataset) -> None:
        self.pipeline = pipeline
        self._variables = _captured_variables([*pipelines_of(self.plain), *pipelines_of(pipeline)])
        self.how = self._requested_how
        if self.how == ITERATOR and (reason := why_replay_is_needed(pipeline)):
            self.how = REPLAY
            logging.log_first_n(logging.WARNING, 'Using input_position="replay": %s.', 1, reason)

    def _note_local_reads(self) -> None:
        """Records how far the chief has read the open pass; one step can consume several batches."""
        if isinstance(self._iterator, ResumablePass):
            index = self._index_of_iterator
            self._asked[index] = self._iterator.num_local_reads or self._asked[index]

    # --- what is saved ---------------------------------------------------------------------------------------------
    def state(self) -> dict[str, Any]:
        """Returns the position as plain data."""
        of_workers = isinstance(self._iterator, ResumablePass)
        self._note_local_reads()
        return {
            "how": self.how,
            "num_opened": self.num_opened,
            "num_batches": self.num_batches,
            "layout": self._layout,
            "asked": list(self._asked),
            "leases": self._iterator.leases_state() if of_workers else None,
            "variables_at_first_opening": self._at_first_opening or {},
            "variables_at_opening": self._at_opening,
            "variables": self._values(),
        }

    def iterator_to_save(self):
        """Returns the iterator whose state is to be saved, or None under replay.

        Raises:
            ValueError: The iterator has no state that can be saved.
        """
        if self.how == REPLAY or self._iterator is None:
            return None
        if not isinstance(self._iterator, compat.Trackable):
            raise ValueError(
                f"The iterator is a {type(self._iterator).__name__}, whose state cannot be saved. Pass "
                f'input_position="{REPLAY}".'
            )
        return self._iterator

    def load(self, state: dict[str, Any], *, within: bool, restore_iterator=None) -> None:
        """Goes to a position when the next iterator is opened.

        Args:
            state: What `state` returned.
            within: True to go on within the pass that was being read; False to begin the one after it.
            restore_iterator: Gives an iterator the state that was saved with `state`, under "iterator".
        """
        self._resume = state, within, restore_iterator
        # Release 0.1.0 saved no layout. Batches without leases were read in the order of one device.
        is_in_order = within and state["num_batches"] and state["leases"] is None
        self._layout = state.get("layout", {"legacy_order": not is_in_order})
        self._restored_layout = None if self._layout is None else (self._layout, state["how"] == ITERATOR)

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
        if self.on_first_pass is not None:
            self.on_first_pass()
            self.on_first_pass = None
        self._note_local_reads()
        self._adopt_layout(dataset)
        if self._resume is not None:
            state, within, restore_iterator = self._resume
            self._resume = None
            if state["how"] == ITERATOR and restored_iterator_may_hang(self.pipeline):
                state = {**state, "how": REPLAY}  # Saved by an earlier release.
            # The state of an iterator at its end says nothing of the next pass: that one is found by replay.
            ended = within and state["how"] == ITERATOR and self._is_whole(state["num_batches"])
            # What a cache keeps was made of these.
            self._at_first_opening = state.get("variables_at_first_opening") or None
            self._assign(self._at_first_opening or {})
            self._skip_passes(dataset, state, state["num_opened"] - (within and not ended))
            self._assign(state["variables"])
            if ended:
                self._at_opening, self.num_batches = state["variables_at_opening"], state["num_batches"]
                return iter(())
            if within:
                return self._open_within(dataset, state, restore_iterator)
        self._at_opening = self._values()
        if self._at_first_opening is None:
            self._at_first_opening = self._at_opening
        self.num_opened += 1
        self._index_of_iterator = len(self._asked)
        self._asked.append(0)
        self.num_batches = 0
        self._iterator = iter(dataset)
        return self._iterator

    def _adopt_layout(self, dataset: object) -> None:
        """Divides the input as the restored run did, in this and all later passes."""
        saved, self._layout = self._layout or {}, {}
        if isinstance(dataset, SourcedDataset):
            if self._restored_layout is not None:
                dataset.restore_input_layout(*self._restored_layout)
            self._layout = dataset.input_layout
        if self.is_to_resume_within and saved.get("file_shards", 0) not in (
            0,
            self._layout.get("file_shards"),
        ):
            logging.warning(
                "The checkpoint was saved with the input files sharded over %d workers, which this run does not "
                "match. The rest of this pass may repeat or skip examples. Train with auto_shard_policy=DATA to "
                "resume exactly on any number of workers.",
                saved["file_shards"],
            )

    def _open_at(self, dataset: Any, num_batches: int) -> tuple[Any, int]:
        """Opens a pass, and returns its iterator and how many of the first batches it has skipped.

        The last batch is left to be read, because skipping is lazy and later passes depend on its effects.
        """
        iterator = None
        # An iterator that is saved must have the structure of the one that will be restored.
        if num_batches > 1 and self.how == REPLAY:
            if isinstance(dataset, SourcedDataset):
                iterator = dataset.iterate_from(num_batches - 1)
            elif isinstance(dataset, tf.data.Dataset):
                rest = skip_ahead(dataset, num_batches - 1)
                iterator = None if rest is None else iter(rest)
        return (iter(dataset), 0) if iterator is None else (iterator, num_batches - 1)

    def _skip_passes(self, dataset, state: dict[str, Any], until: int) -> None:
        """Opens passes that were read before, and reads of them what the order of later ones depends on."""
        how, step = skipping(self.pipeline)
        asked = state.get("asked") or []
        if how == Skipping.READ and self.num_opened < until:
            logging.warning(
                "Replaying the %d earlier passes, because the order of the next one depends on how far they were "
                "read (%s). This only slows down the resume; no action is needed.",
                until - self.num_opened,
                step,
            )
        while self.num_opened < until:
            number = asked[self.num_opened] if self.num_opened < len(asked) else 0
            wanted = {Skipping.OPENED: 0, Skipping.BEGUN: min(1, number), Skipping.READ: number}[how]
            # A dataset that reshuffles draws the order of a pass when it is opened.
            iterator, skipped = self._open_at(dataset, wanted)
            if isinstance(iterator, ResumablePass):
                iterator.replay_local_reads(wanted)  # Workers open each pass anew, by its number.
            else:
                progress = Progress(wanted)
                for done, _ in enumerate(itertools.islice(iterator, wanted - skipped), skipped):
                    progress.report(done)
            self._asked.append(number)
            self.num_opened += 1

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
        self.num_opened += 1
        self._asked.append(0)

    def _open_within(self, dataset, state: dict[str, Any], restore_iterator):
        """Opens the pass that was being read, where it was."""
        saved_iterator = state["how"] == ITERATOR and restore_iterator is not None
        if not saved_iterator:
            self._assign(state["variables_at_opening"])
        self._at_opening = state["variables_at_opening"]
        self.num_opened, self.num_batches = state["num_opened"], state["num_batches"]
        self._index_of_iterator = len(self._asked)
        self._asked.append(self.num_batches)
        leases = state["leases"]
        num_read = (
            self.num_batches if leases is None else sum(shard["position"] for shard in leases["shards"])
        )
        iterator, skipped = self._open_at(dataset, 0 if saved_iterator else num_read)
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

    def _assign(self, values: dict[str, Any]) -> None:
        for name, value in values.items():
            if name in self._variables:
                self._variables[name].assign(value)


def _num_read_in_order(leases: dict[str, Any]) -> int:
    """Returns how many batches workers of parameter servers have used, if these are the first ones."""
    shards = leases["shards"]
    number = sum(shard["position"] for shard in shards)
    expected = [len(range(shard, number, len(shards))) for shard in range(len(shards))]
    if leases["pending"] or [shard["position"] for shard in shards] != expected:
        raise errors.CheckpointMismatchError(
            "The checkpoint was saved within an epoch by workers that read at different speeds, and the strategy of "
            "this program reads one batch after the other. Resume under parameter servers, or from the end of an epoch."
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


def _captured_variables(pipelines: list[tf.data.Dataset]) -> dict[str, tf.Variable]:
    """Returns the variables that functions of a dataset use, such as the state of a random generator."""
    found: dict[int, tf.Variable] = {}
    for node in itertools.chain.from_iterable(map(compat.dataset_nodes, pipelines)):
        for function in compat.dataset_functions(node):
            for variable in function.graph.variables:
                found[id(variable)] = variable
    return {f"{number}": variable for number, variable in zip(itertools.count(), found.values())}
