"""How do workers tell each other, batch by batch, who still has data and how many rows each replica holds?

The exchange runs inside the input pipeline, one batch ahead of the step, so that nobody waits for it. A worker
that has run out goes on with empty sub-batches until the last one ends.
"""

from __future__ import annotations

import contextlib
import weakref

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.data.held_iterator import HeldIterator
from tfdist_ext._src.data.replicas.joint_padding import JointPadding
from tfdist_ext._src.step.inputs import batches

# AutoGraph has nothing to do in our own functions, and says so at length.
plain = tf.autograph.experimental.do_not_convert


class ExchangingPipeline:
    """A local pipeline with the exchange added, built once and read by one iterator at a time.

    Args:
        elements: What `endless` returned; pipelines may share it.
        extended: Extended object of the strategy.
        padding: Set if `elements` come from `endless_unpadded`.
        num_rounds: How often a pass reads the elements, -1 for ever. A round ends when all workers have run out.
        outlives_peers: Whether a pass goes on after the loss of a worker. All must then read the same batches.

    Attributes:
        is_cache_full: Whether `padding` has cached a whole pass, so that later ones exchange nothing.
    """

    def __init__(
        self,
        elements,
        extended,
        padding: JointPadding | None = None,
        num_rounds: int = 1,
        outlives_peers: bool = False,
    ):
        self._extended, self._outlives_peers = extended, outlives_peers
        self.is_cache_full = False
        self._padding, self._num_rounds = padding, num_rounds
        self._next_number = -1
        self._read: HeldIterator | None = None
        with compat.owning_dataset_functions() as self._functions:
            self._dataset = prefetched(self._with_exchange(elements))

    @property
    def is_free(self) -> bool:
        """True unless an iterator that was opened here still runs."""
        return self._read is None or self._read.is_closed

    def open(self, number: int, wrap):
        """Opens a pass.

        Args:
            number: Number of the iterator, the same on all workers.
            wrap: Opens a `DistributedIterator` on a `tf.data.Dataset`.

        Returns:
            What `wrap` returned; once it is garbage, the workers stop exchanging for it.
        """
        # The exchange runs on the pipeline's threads, so workers that take turns would wait for each other.
        for observer in self._extended.process_group.observers:
            observer.bypassing()
        self._next_number = number
        iterator = wrap(self._dataset)
        self._read = iterator.close_when_garbage()
        # What was asked for last comes first: a pipeline that is closed must not wait for the other workers.
        weakref.finalize(iterator, self._abandon, number)
        return iterator

    def _abandon(self, number: int) -> None:
        """Is a method so that the finalizer keeps `_functions` alive as long as the iterator."""
        self._extended.data_group.abandon(_stream(number))

    def _exchange(self, number, index, count, has_data, rows, extents):
        if index != count:
            # An element before this one failed, which whoever reads hears first. TensorFlow goes on to the next, and
            # the others must not take this one for it.
            raise RuntimeError("The input pipeline has already failed.")
        # A pass knows its number from its first element on: later ones may be computed while the next pass opens.
        number = int(number) if number >= 0 else self._next_number
        num_replicas = _num_replicas(self._extended)
        record = np.concatenate([[has_data], rows, extents]).astype(np.int64)
        gathered = self._gather(number, record)
        if gathered is None:
            # An end would start the next round, or complete a cache.
            if self._num_rounds != 1 or self._padding is not None:
                raise RuntimeError("The iterator was discarded.")
            return np.int64(number), np.bool_(False), np.zeros(num_replicas, np.int64), extents
        flags, all_rows, all_extents = np.split(np.stack(gathered), [1, 1 + len(rows)], axis=1)
        if self._padding is not None and flags.any() and not flags.all():
            raise ValueError(
                "The workers read different numbers of batches. Give all of them the same dataset."
            )
        # Slot = local replica * number of workers + worker.
        return np.int64(number), np.bool_(flags.any()), all_rows.T.reshape(-1), all_extents.max(axis=0)

    def _gather(self, number: int, record: np.ndarray) -> list[np.ndarray] | None:
        if not self._outlives_peers:
            return self._extended.exchange_input(_stream(number), record)
        if not isinstance(self._extended.process_group.last_failure, errors.PeerLostError):
            with contextlib.suppress(errors.PeerLostError):
                return self._extended.exchange_input(_stream(number), record)
        return [record] * self._extended.num_workers  # The step notices the loss too.

    def _with_exchange(self, elements):
        num_replicas = _num_replicas(self._extended)
        local_replica_ids = list(self._extended.local_replica_ids)

        @plain
        def exchanged(state, element):
            number, count = state
            index, (has_data, parts, rows) = element
            own = tf.gather(rows, local_replica_ids) * tf.cast(has_data, tf.int64)
            extents = tf.zeros([0], tf.int64) if self._padding is None else self._padding.extents(parts)
            number, anyone, all_rows, largest = tf.numpy_function(
                self._exchange,
                [number, index, count, has_data, own, extents],
                [tf.int64, tf.bool, tf.int64, tf.int64],
            )
            number.set_shape([])
            anyone.set_shape([])
            all_rows.set_shape([num_replicas])
            if self._padding is not None:
                return (number, count + 1), (anyone, parts, tf.ensure_shape(largest, extents.shape))
            return (number, count + 1), (anyone, parts, tf.concat([all_rows, rows[-1:]], axis=0))

        @plain
        def anyone_has_data(anyone, parts, rows):
            return anyone

        @plain
        def without_flag(anyone, parts, rows):
            return parts, rows

        # A scan is sequential: exchanges are matched across workers by their order.
        # The counter moves on where an element fails, and the count of exchanges does not.
        numbered = tf.data.Dataset.zip(tf.data.Dataset.counter(), elements)
        if self._padding is not None:
            # Keras does not read past a known end, so a cache must be complete without another exchange. Behind the
            # exchange, this limit would let a worker that reads ahead start one that the others never join.
            numbered = numbered.take(self._padding.length)
        exchanges = numbered.scan((tf.constant(-1, tf.int64), tf.constant(0, tf.int64)), exchanged)
        one_round = exchanges.take_while(anyone_has_data).map(without_flag)
        if self._padding is not None:
            padded = self._padding.finish(one_round)
            return self._cached(padded) if self._padding.is_cached else padded
        return one_round if self._num_rounds == 1 else one_round.repeat(self._num_rounds)

    def _cached(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        def note_end() -> bool:
            self.is_cache_full = True
            return False

        cached = dataset.cache()
        is_kept = plain(lambda _: tf.reshape(tf.numpy_function(note_end, [], tf.bool), []))
        end = tf.data.Dataset.range(1).filter(is_kept)
        return cached.concatenate(end.flat_map(plain(lambda _: cached)))  # Adds no element.


def allows_read_ahead(dataset: tf.data.Dataset) -> bool:
    """Returns False for a dataset whose options turn off background threads.

    Keras sets these options for a `PyDataset` with workers, which prefetches by itself and fails if it is read between
    epochs.
    """
    options = dataset.options()
    return not (options.autotune.enabled is False and options.threading.private_threadpool_size == 1)


def prefetched(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Adds prefetching if the dataset allows it."""
    return dataset.prefetch(2) if allows_read_ahead(dataset) else dataset


def endless(local, extended):
    """Marks what a local pipeline yields as data, and goes on with empty sub-batches for ever.

    Args:
        local: Dataset of `(sub-batches of the local replicas, rows of every replica and the digest of the batch)`.
        extended: Extended object of the strategy.

    Returns:
        Dataset of `(has data, sub-batches, rows)`.
    """
    specs = batches.with_unknown_rows(local.element_spec[0])
    empty = tuple(batches.empty_batch(spec) for spec in specs)

    @plain
    def mark(parts, rows):
        return True, as_spec(parts, specs), rows

    @plain
    def nothing(_):
        return False, as_spec(empty, specs), tf.zeros([_num_replicas(extended) + 1], tf.int64)

    return local.map(mark).concatenate(tf.data.Dataset.from_tensors(0).repeat().map(nothing))


def endless_unpadded(pairs: tf.data.Dataset) -> tf.data.Dataset:
    """Like `endless`, for the result of `early_split.own_examples`."""
    specs = pairs.element_spec

    @plain
    def mark(batch, context):
        return True, (batch, context), context[-1]

    @plain
    def nothing(_):
        zeros = tf.nest.map_structure(lambda spec: tf.zeros([n or 0 for n in spec.shape], spec.dtype), specs)
        return False, as_spec(zeros, specs), zeros[1][-1]

    # Reading ahead keeps the preprocessing of the next batch from waiting for the exchange.
    return prefetched(pairs).map(mark).concatenate(tf.data.Dataset.from_tensors(0).repeat().map(nothing))


def _num_replicas(extended) -> int:
    return len(extended.local_replica_ids) * extended.num_workers


def _stream(number: int) -> str:
    return f"input/{number}"


def as_spec(parts, specs):
    """Forgets static row counts, so that the batches of data and the empty ones are of one type."""

    def relax(value, spec):
        if isinstance(value, tf.Tensor):
            return tf.compat.v1.placeholder_with_default(value, spec.shape)
        return value

    return tf.nest.map_structure(relax, parts, specs)
