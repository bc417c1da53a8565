"""Skips the first batches of a pass without preprocessing them."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.data.preprocessing import deferral
from tfdist_ext._src.data.preprocessing.map_function import on_element

REPORT = "Restoring the input position: replayed %d of %d batches."
REPORT_SECONDS = 10.0
_BATCHES_PER_CHECK = 64


@dataclasses.dataclass
class Progress:
    """Logs periodically how far a resume has advanced through the input."""

    total: int
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._last = self.clock()

    def report(self, done: int) -> None:
        """Logs the position unless it was logged recently."""
        if self.clock() - self._last >= REPORT_SECONDS:
            self._last = self.clock()
            logging.warning(REPORT, done, self.total)


def skip(dataset: tf.data.Dataset, count: int) -> tf.data.Dataset:
    """Reads and discards the first elements, and logs the progress."""
    progress = Progress(count)

    def report(index: int) -> bool:
        progress.report(index)
        return False

    def is_kept(pair: tuple[tf.Tensor, Any]) -> tf.Tensor:
        index = pair[0]
        return tf.cond(
            (index < count) & ((index + 1) % _BATCHES_PER_CHECK == 0),
            lambda: tf.reshape(tf.numpy_function(report, [index], tf.bool), []),
            lambda: index >= count,
        )

    numbered = dataset.enumerate()
    return numbered.filter(on_element(is_kept, numbered)).map(on_element(lambda pair: pair[1], numbered))


def skip_ahead(dataset: tf.data.Dataset, count: int) -> tf.data.Dataset | None:
    """Returns a pipeline without its first elements, or None if that saves no preprocessing."""
    deferred = deferral.defer(dataset)
    if deferred.obstacle is not None:
        logging.log_first_n(logging.WARNING, "Resuming repeats preprocessing: %s.", 1, deferred.obstacle)
    if not deferred.has_work or deferred.is_cached:  # Later passes need the whole cache.
        return None
    return deferred.finish(skip(deferred.source, count)).prefetch(2)
