"""Repeats the effect that the passes before a restart had on the order of later ones."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import ResumablePass, SourcedDataset
from tfdist_ext._src.checkpoint.state.pass_order import Skipping, pipelines_of, skipping
from tfdist_ext._src.data.preprocessing.skipping import Progress, skip_ahead

_POSTPONED = "_tfdist_postponed_replay"


def open_at(dataset: Any, num_batches: int) -> tuple[Any, int]:
    """Opens a pass, and returns its iterator and how many of the first `num_batches` batches it has skipped.

    The last batch is left to be read, because skipping is lazy and later passes depend on its effects.
    """
    iterator = None
    if num_batches > 1:
        if isinstance(dataset, SourcedDataset):
            iterator = dataset.iterate_from(num_batches - 1)
        elif isinstance(dataset, tf.data.Dataset):
            rest = skip_ahead(dataset, num_batches - 1)
            iterator = None if rest is None else iter(rest)
    return (iter(dataset), 0) if iterator is None else (iterator, num_batches - 1)


def replay(
    dataset: Any,
    pipeline: Any,
    passes: Sequence[int],
    between: Callable[[int], None] = lambda done: None,
    *,
    is_quiet: bool = False,
) -> None:
    """Opens passes, and reads as much of them as the order of later ones depends on.

    Args:
        dataset: The dataset to open.
        pipeline: The user's dataset from which it was created.
        passes: For each pass, the number of batches that were requested.
        between: Called with the number of replayed passes, before the first and after each.
        is_quiet: Whether to omit the warning of a slow replay.
    """
    how, step = skipping(pipeline)
    if how == Skipping.READ and passes and not is_quiet:
        logging.warning(
            "Replaying the %d earlier passes, because the order of the next one depends on how far they were "
            "read (%s). This only slows down the resume; no action is needed.",
            len(passes),
            step,
        )
    between(0)
    for num_done, number in enumerate(passes, 1):
        wanted = {Skipping.OPENED: 0, Skipping.BEGUN: min(1, number), Skipping.READ: number}[how]
        # A dataset that reshuffles generates the order of a pass when it is opened.
        iterator, skipped = open_at(dataset, wanted)
        if isinstance(iterator, ResumablePass):
            iterator.replay_local_reads(wanted)  # Workers open each pass by its number.
        else:
            progress = Progress(wanted)
            for done, _ in enumerate(itertools.islice(iterator, wanted - skipped), skipped):
                progress.report(done)
        between(num_done)


@dataclasses.dataclass
class _Postponed:
    action: Callable[[], None] | None


def postpone(pipeline: Any, action: Callable[[], None]) -> None:
    """Defers a slow replay until a dataset that shares a part with `pipeline` is opened, which may never happen."""
    run_postponed(pipeline)
    postponed = _Postponed(action)
    for part in _parts(pipeline):
        vars(part)[_POSTPONED] = postponed


def run_postponed(pipeline: Any) -> None:
    """Runs the postponed replays that can affect the order of `pipeline`."""
    for part in _parts(pipeline):
        postponed = vars(part).pop(_POSTPONED, None)
        if postponed is not None and (action := postponed.action) is not None:
            postponed.action = None
            action()


def _parts(pipeline: Any) -> Iterator[Any]:
    yield pipeline
    for source in pipelines_of(pipeline):
        yield from compat.dataset_nodes(source)
