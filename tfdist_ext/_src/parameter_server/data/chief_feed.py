"""Which batches has the chief read for the workers, and who may still ask for them?"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator, Sequence

import tensorflow as tf

from tfdist_ext._src.data.held_iterator import HeldIterator
from tfdist_ext._src.data.preprocessing.skipping import Progress


class ChiefFeed:
    """Hands out batches that the chief reads, by shard and position, and keeps those that may be needed again.

    Args:
        elements: Iterator of the batches in their order, which nobody else holds.
        num_shards: Number of shards.
        is_used: Function of shard and position that says whether a batch was used before and is not needed; or None.
        start: Index in the pass of the first of `elements`.
    """

    def __init__(
        self, elements, num_shards: int, is_used: Callable[[int, int], bool] | None = None, start: int = 0
    ):
        self._held = HeldIterator(elements)
        self._held.close_with(self)
        self._num_shards = num_shards
        self._is_used = is_used
        self._read = start
        self.num_reads = 0
        self._kept: dict[int, object] = {}
        # Reading may take long: whoever moves training forward must not wait for it.
        self._reading = threading.Lock()

    def get(self, shard: int, position: int):
        """Returns a batch, or None when the data end before it.

        Raises:
            LookupError: It was released: nobody needs it.
        """
        index = position * self._num_shards + shard
        with self._reading:
            progress = Progress(index)
            while self._read <= index:
                self.num_reads = self._read + 1
                try:
                    # Sparse and ragged batches are put together by operations, which must not run on the worker that
                    # asks: another one may be given the batch.
                    with tf.device(None):
                        element = next(self._held.iterator)
                except (StopIteration, tf.errors.OutOfRangeError):
                    return None
                at, of = divmod(self._read, self._num_shards)
                if self._is_used is None or not self._is_used(of, at):
                    self._kept[self._read] = element
                else:
                    progress.report(self._read)
                self._read += 1
            return self._kept[index]

    def release(self, shard: int, position: int) -> None:
        """Forgets a batch that nobody will ask for again."""
        self._kept.pop(position * self._num_shards + shard, None)


class PerShardFeed:
    """A `ChiefFeed` for shards that each have their own pipeline.

    Args:
        iterators: For each shard, an iterator and the position of its first batch.
        is_used: See `ChiefFeed`.
    """

    def __init__(
        self, iterators: Sequence[tuple[Iterator, int]], is_used: Callable[[int, int], bool] | None
    ) -> None:
        def is_used_in(shard: int, _: int, position: int) -> bool:
            return is_used is not None and is_used(shard, position)

        self._feeds = [
            ChiefFeed(iterator, 1, functools.partial(is_used_in, shard), start)
            for shard, (iterator, start) in enumerate(iterators)
        ]

    @property
    def num_reads(self) -> int:
        """The largest number of elements requested from one pipeline."""
        return max(feed.num_reads for feed in self._feeds)

    def get(self, shard: int, position: int) -> object:
        """See `ChiefFeed`."""
        return self._feeds[shard].get(0, position)

    def release(self, shard: int, position: int) -> None:
        """See `ChiefFeed`."""
        self._feeds[shard].release(0, position)
