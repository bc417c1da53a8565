"""What must be read of a pass that is skipped, so that the next one has the order that it would have had?

A step that reshuffles draws a new order each time it is opened. Most steps open what they read from when they are
opened themselves: then opening the pass is enough. A shuffle opens it when its first element is asked for; a repetition
or a concatenation in the middle of the pass; and a cache keeps the order of the pass that filled it.
"""

from __future__ import annotations

import enum
import itertools
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import SourcedDataset, position_of
from tfdist_ext._src.step.inputs import shard_requests

# Seen for each: what they read from is opened with them.
_OPEN_AT_ONCE = frozenset(
    f"_{name}Dataset"
    for name in (
        "Batch", "ParallelBatch", "PaddedBatch", "DenseToRagged", "Map", "ParallelMap", "Prefetch", "Take", "Skip",
        "Filter", "Shard", "Zip", "Options", "Unbatch", "DirectedInterleave", "Scan", "TakeWhile", "Interleave",
        "ParallelInterleave", "FlatMap", "Window", "GroupByWindow", "GroupByReducer", "Unique", "Rebatch",
        "LegacyRebatch", "IgnoreErrors", "Assert", "MaxIntraOpParallelism", "PrivateThreadPool",
    )
)  # fmt: skip
_OPEN_AT_THE_FIRST_ELEMENT = frozenset({"_ShuffleDataset"})

_ONE_TO_ONE = frozenset({"_MapDataset", "_ParallelMapDataset", "_PrefetchDataset", "_OptionsDataset"})
_KEEP_ROWS = frozenset({"CacheDataset", "_SnapshotDataset", "_LegacySnapshotDataset"})


class Skipping(enum.IntEnum):
    """What is done with a pass that is skipped."""

    OPENED = 0
    BEGUN = 1
    READ = 2


def pipelines_of(dataset: object) -> list[tf.data.Dataset]:
    """Returns the known `tf.data` pipelines behind a plain or distributed dataset."""
    if isinstance(dataset, tf.data.Dataset):
        return [dataset]
    return list(dataset.source_datasets) if isinstance(dataset, SourcedDataset) else []


def reshuffling_stages(dataset: object) -> dict[Any, tuple[str, ...]]:
    """Returns the stages that have another order in each pass, and the types of their readers, outermost first."""
    return {
        node if (position := position_of(node)) is None else position.plain: readers
        for pipeline in pipelines_of(dataset)
        for node, readers in compat.steps_with_readers(pipeline)
        if compat.differs_by_pass(node) or compat.captures_datasets(node)
    }


def repeats_shared_shuffle(dataset: object, other: object) -> bool:
    """Returns whether a dataset repeats a reshuffling stage of another one, without a cache in between."""
    shared = reshuffling_stages(other)
    return any(
        "_RepeatDataset" in itertools.takewhile(lambda name: name not in _KEEP_ROWS, reversed(readers))
        for stage, readers in reshuffling_stages(dataset).items()
        if stage in shared
    )


def splits_shuffle(dataset: object) -> bool:
    """Returns whether `take` or `skip` selects a part of a reshuffling stage, whose other part may be read too."""
    return any(
        name in ("_TakeDataset", "_SkipDataset")
        for stage, readers in reshuffling_stages(dataset).items()
        if compat.dataset_type_name(stage) == "_ShuffleDataset"
        for name in itertools.takewhile(
            lambda name: name not in {"_RepeatDataset", *_KEEP_ROWS}, reversed(readers)
        )
    )


def skipping(dataset: Any) -> tuple[Skipping, str]:
    """Returns what must be done with a skipped pass, and the step because of which.

    Args:
        dataset: The dataset of the passes.
    """
    found = Skipping.OPENED, ""
    if not isinstance(dataset, tf.data.Dataset):
        # Reading the passes is exact for any pipeline.
        return max(map(skipping, pipelines_of(dataset)), default=(Skipping.READ, type(dataset).__name__))
    for node, readers in compat.steps_with_readers(dataset):
        name = compat.dataset_type_name(node).removeprefix("_")
        if compat.captures_datasets(node) or compat.draws_while_it_is_read(node):
            found = max(found, (Skipping.READ, name))
        varies = compat.differs_by_pass(node)
        # Variables are given their values again; what a step has kept of them is not.
        fills_cache = any(reader in _KEEP_ROWS for reader in readers) and any(
            function.graph.variables for function in compat.dataset_functions(node)
        )
        if not varies and not fills_cache:
            continue
        late = [reader for reader in readers if reader not in _OPEN_AT_ONCE]
        if any(reader not in _OPEN_AT_THE_FIRST_ELEMENT for reader in late):
            found = max(found, (Skipping.READ, name))
        elif late:
            found = max(found, (Skipping.BEGUN, name))
    return found


def not_in_an_iterator(dataset: Any) -> str | None:
    """Returns why the saved state of an iterator would not be enough for what comes after; None if it is.

    An iterator reads ahead, how far nobody knows: to the end of its pass, perhaps. TensorFlow then restores a step that
    reshuffles such that its next pass has another order. A pass without an end has no next one.

    Args:
        dataset: What the iterator reads.
    """
    steps = {id(node): node for node, _ in compat.steps_with_readers(dataset)}.values()
    captured = [node for node in steps if compat.captures_datasets(node)]
    if captured:
        return f"{compat.dataset_type_name(captured[0]).removeprefix('_')} refers to whole datasets"
    varying = [
        compat.dataset_type_name(node).removeprefix("_") for node in steps if compat.differs_by_pass(node)
    ]
    if len(varying) == 1 and int(dataset.cardinality()) == tf.data.INFINITE_CARDINALITY:
        return None
    return f"{varying[0]} draws a new order for each pass" if varying else None


def changes_pass_order(transformed: tf.data.Dataset) -> bool:
    """Returns whether a pass over a transformation of `state.dataset` cannot be replayed by another pipeline."""
    if not any(map(compat.differs_by_pass, compat.dataset_nodes(transformed))):
        return False
    harmless = _ONE_TO_ONE if skipping(transformed)[0] == Skipping.READ else _OPEN_AT_ONCE
    node = transformed
    while position_of(node) is None:
        inputs = compat.dataset_inputs(node)
        if compat.dataset_type_name(node) not in harmless or len(inputs) != 1:
            return True
        (node,) = inputs
    return False


def restored_iterator_may_hang(dataset: object) -> bool:
    """Returns whether a dataset samples from inputs of which one can end before the others.

    A restored iterator of `sample_from_datasets` or `choose_from_datasets` counts an exhausted input as active, and
    keeps polling once the remaining ones have ended.
    """
    return any(
        compat.outlasts_a_sampled_input(node)
        for pipeline in pipelines_of(dataset)
        for node in compat.dataset_nodes(pipeline)
    )


def why_replay_is_needed(dataset: object) -> str | None:
    """Returns why a dataset is replayed although its iterator was to be saved, or None."""
    if restored_iterator_may_hang(dataset):
        return (
            "TensorFlow cannot restore `sample_from_datasets` or `choose_from_datasets` after one input has ended. To "
            "save the iterator, repeat the inputs or pass stop_on_empty_dataset=True"
        )
    if any(map(shard_requests.is_requested, pipelines_of(dataset))):
        return "workers that read with `shard_examples` cannot save their iterators at the same batch"
    if isinstance(dataset, tf.data.Dataset):
        return None
    # This is an error for plain datasets, but earlier releases accepted distributed ones.
    return next(filter(None, map(not_in_an_iterator, pipelines_of(dataset))), None)
