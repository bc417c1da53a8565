"""Detects pipelines whose order depends on thread scheduling although they are seeded."""

from __future__ import annotations

import collections
import itertools

import tensorflow as tf

from tfdist_ext._src.base import compat

_BACKGROUND = ("_Prefetch", "_Parallel")
_OPEN_WHILE_READ = ("_Shuffle", "_Repeat", "_Concatenate")

DESCRIPTION = (
    "two branches of the pipeline reopen one shuffle from different threads, so its order is not reproducible"
)


def has_race(dataset: tf.data.Dataset) -> bool:
    """Returns whether branches of a pipeline, as in `rejection_resample`, race for the seeds of a shared shuffle."""
    paths = collections.defaultdict(list)
    for node, readers in compat.steps_with_readers(dataset):
        if compat.differs_by_pass(node):
            paths[id(node)].append(readers)
    return any(_opens_in_background(path) for group in paths.values() if len(group) > 1 for path in group)


def _opens_in_background(readers: tuple[str, ...]) -> bool:
    branch = itertools.dropwhile(lambda name: not name.startswith(("_Zip", "_DirectedInterleave")), readers)
    background = itertools.dropwhile(lambda name: not name.startswith(_BACKGROUND), branch)
    return any(name.startswith(_OPEN_WHILE_READ) for name in background)
