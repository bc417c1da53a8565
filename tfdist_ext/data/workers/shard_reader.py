"""Where does each reader of a pass stand on a worker?"""

from __future__ import annotations

import weakref
from typing import Any

import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.data.workers.worker_iterator import WorkerIterator


class ShardReader:
    """The iterators that one worker has open; they live as long as the pass they read.

    Args:
        device: Device of the worker.
    """

    def __init__(self, device: str):
        self._device = device
        self._open: Any = weakref.WeakKeyDictionary()
        self._datasets: Any = weakref.WeakKeyDictionary()
        self._kept: Any = weakref.WeakKeyDictionary()
        self._checked: Any = weakref.WeakSet()

    def at(self, data: WorkerIterator, shard: int, position: int, count: int = 1):
        """Returns an iterator of the worker that stands at a batch, and counts `count` batches as taken."""
        of_pass = self._open.setdefault(data, {})
        running = of_pass.get(shard)
        if running is not None and running[1] == position:
            running[1] += count
            return running[0]
        iterator = self._new(data, shard, position)
        if running is None or running[1] < position:
            of_pass[shard] = [iterator, position + count]
        return iterator

    def lend(self, data: WorkerIterator, shard: int, position: int) -> list[tuple[int, int, Any]]:
        """Removes and returns the open iterators of a pass as `(shard, position, iterator)`, with one at this batch."""
        opened = [(key, at, iterator) for key, (iterator, at) in self._open.pop(data, {}).items()]
        if (shard, position) not in [cursor[:2] for cursor in opened]:
            opened.append((shard, position, self._new(data, shard, position)))
        return opened

    def give_back(self, data: WorkerIterator, shard: int, position: int, iterator: Any) -> None:
        """Keeps an iterator of `lend` that is now at this position, unless another of its shard is further."""
        of_pass = self._open.setdefault(data, {})
        if shard not in of_pass or of_pass[shard][1] < position:
            of_pass[shard] = [iterator, position]

    def kept_batch(self, data: WorkerIterator, shard: int, position: int):
        """Returns a batch itself, which stays on the worker as long as the dataset lives: all passes are the same."""
        kept = self._kept.setdefault(data.dataset.sources[shard], {})
        if position not in kept:
            iterator = self.at(data, shard, position)
            with tf.device(self._device):
                kept[position] = compat.next_element(iterator)
        return kept[position]

    def close(self) -> None:
        """Closes all iterators: a call failed, and nobody knows whether it took its batch."""
        self._open.clear()

    def _new(self, data: WorkerIterator, shard: int, position: int):
        source, files = data.dataset.sources[shard], data.dataset.files
        if files not in self._checked:
            files.check(self._device)
            self._checked.add(files)
        with tf.device(self._device):
            is_reusable = source.is_the_same_in_each_pass and not (position and source.selects_early)
            dataset = self._datasets.get(source) if is_reusable else None
            if dataset is None:
                num_unread = data.pass_number // 2 if data.dataset.skips_odd_passes else 0
                dataset = source.dataset(data.pass_number, num_unread, position)
                if is_reusable:
                    self._datasets[source] = dataset
            return source.open(dataset, position)
