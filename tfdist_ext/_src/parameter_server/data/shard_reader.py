"""The input pipelines that are open on a worker."""

from __future__ import annotations

import weakref
from typing import Any, NamedTuple

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.data import selection
from tfdist_ext._src.parameter_server.data.worker_dataset import GraphSource
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.update_policies import cursors

# For one source. Each has its own shuffle buffer.
_MOST_PIPELINES = 3


class Pipeline(NamedTuple):
    """An iterator from which a training step selects; see `selection`."""

    cursor: cursors.Cursor
    iterator: tf.data.Iterator
    queue: tf.Tensor

    def at(self, cursor: cursors.Cursor) -> Pipeline:
        """Returns it with another cursor."""
        return Pipeline(cursor, self.iterator, self.queue)


class ShardReader:
    """The iterators that one worker has open; they live as long as the pass they read.

    Args:
        device: Device of the worker.
    """

    def __init__(self, device: str):
        self._device = device
        self._open: Any = weakref.WeakKeyDictionary()
        self._pipelines: weakref.WeakKeyDictionary[WorkerIterator, list[Pipeline]] = (
            weakref.WeakKeyDictionary()
        )
        self._datasets: Any = weakref.WeakKeyDictionary()
        self._kept: Any = weakref.WeakKeyDictionary()
        self._checked: Any = weakref.WeakSet()

    def at(self, data: WorkerIterator, shard: int, position: int, count: int = 1) -> tf.data.Iterator:
        """Returns an iterator of the worker that stands at a batch, and counts `count` batches as taken."""
        of_pass = self._open.setdefault(data, {})
        running = of_pass.get(shard)
        if running is not None and running[1] == position:
            running[1] += count
            return running[0]
        source = data.dataset.sources[shard]
        with tf.device(self._device):
            iterator = source.open(self._batches(data, source, position))
        if running is None or running[1] < position:
            of_pass[shard] = [iterator, position + count]
        return iterator

    def select(self, data: WorkerIterator, request: cursors.Request) -> tuple[Pipeline, cursors.Command]:
        """Returns the pipeline and the command that yield a batch, and counts it as taken."""
        pipelines = self.lend(data, *request[:2], is_divided=request.part is not None)
        positions = [pipeline.cursor for pipeline in pipelines]
        command = cursors.advance(positions, len(positions) - 1, request)
        pipelines[-1] = pipelines[-1].at(positions[-1])
        self.give_back(data, pipelines)
        return pipelines[-1], command

    def lend(self, data: WorkerIterator, source: int, batch: int, is_divided: bool) -> list[Pipeline]:
        """Removes and returns the pipelines of a pass, in the order of their use. The last one reaches a batch."""
        pipelines = self._pipelines.pop(data, [])
        index = cursors.nearest([pipeline.cursor for pipeline in pipelines], source, batch)
        if index is not None:
            pipelines.append(pipelines.pop(index))
            return pipelines
        alike = [index for index, pipeline in enumerate(pipelines) if pipeline.cursor.source == source]
        if len(alike) >= _MOST_PIPELINES:
            del pipelines[alike[0]]
        return [*pipelines, self._new_pipeline(data, source, batch, is_divided)]

    def give_back(self, data: WorkerIterator, pipelines: list[Pipeline]) -> None:
        """Keeps the result of `lend`, with the present cursors."""
        self._pipelines[data] = pipelines

    def kept_batch(self, data: WorkerIterator, shard: int, position: int) -> Any:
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
        self._pipelines.clear()

    def _new_pipeline(self, data: WorkerIterator, number: int, batch: int, is_divided: bool) -> Pipeline:
        dataset = data.dataset
        source = dataset.sources[number] if dataset.stride(is_divided) is None else dataset.all_batches
        with tf.device(self._device):
            if dataset.is_pool:
                elements = source.selectable(self._raw(data, source), batch)
            else:
                elements = self._batches(data, source, batch)
            queue = selection.new_queue()
            iterator = source.open(dataset.selection(is_divided)(elements, queue))
        return Pipeline(cursors.Cursor(number, batch), iterator, queue)

    def _batches(self, data: WorkerIterator, source: GraphSource, position: int) -> tf.data.Dataset:
        if position or not source.is_the_same_in_each_pass:
            return source.batches(self._raw(data, source), position)
        if source not in self._datasets:  # It may hold a cache.
            self._datasets[source] = source.batches(self._raw(data, source), 0)
        return self._datasets[source]

    def _raw(self, data: WorkerIterator, source: GraphSource) -> tf.data.Dataset:
        if (files := data.dataset.files) not in self._checked:
            files.check(self._device)
            self._checked.add(files)
        if (dataset := self._datasets.get(source.order)) is None:
            num_unread = data.pass_number // 2 if data.dataset.skips_odd_passes else 0
            dataset = source.dataset(data.pass_number, num_unread)
            if source.is_the_same_in_each_pass:
                self._datasets[source.order] = dataset
        return dataset
