"""What does `next` on a distributed dataset return, in Python and inside a tf.function?"""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.held_iterator import HeldIterator
from tfdist_ext._src.data.replicas.device_prefetch import DeviceIterator, open_iterator
from tfdist_ext._src.data.replicas.replica_values import PerReplicaBatch, PerReplicaBatchSpec


class DistributedIterator(tf.distribute.DistributedIterator, compat.CompositeTensor, compat.Trackable):
    """Iterator over distributed batches; may be passed into a tf.function, and saved in a `tf.train.Checkpoint`.

    What is saved is the state of the worker's own pipeline with what it has prefetched, where all of it can be.

    Attributes:
        batch_size: The size of the global batch, if it is static and all workers divide the same batches.
    """

    def __init__(self, strategy, iterator, batch_size: int | None = None):
        self._strategy, self.batch_size = strategy, batch_size
        self._held = HeldIterator(iterator)
        self._peeked: Any = None

    @property
    def _iterator(self):
        return self._held.iterator

    def close_when_garbage(self) -> HeldIterator:
        """Has the worker's own pipeline closed once nobody holds this any more; returns what tells that it is."""
        self._held.close_with(self)
        return self._held

    @property
    def _type_spec(self):
        return DistributedIteratorSpec(self._strategy, tf.type_spec_from_value(self._iterator))

    @property
    def element_spec(self):
        """Specs of a batch."""
        parts, rows = self._iterator.element_spec
        replica_ids = tf.TensorSpec([rows.shape[0] - 1], tf.int64)
        return tf.nest.map_structure(lambda *specs: PerReplicaBatchSpec(specs, replica_ids), *parts)

    def _trackable_children(self, save_type="checkpoint", **kwargs):
        if isinstance(self._iterator, DeviceIterator):
            raise ValueError(
                "An iterator that prefetches to devices cannot be checkpointed. Distribute the dataset with "
                "`tf.distribute.InputOptions(experimental_fetch_to_device=False)`."
            )
        return {"iterator": self._iterator}

    def _lookup_dependency(self, name, cached_dependencies=None):
        return self._iterator if name == "iterator" else None

    def packed(self, element):
        """Returns a distributed batch out of what the pipeline yields."""
        parts, rows_and_digest = element
        if tf.executing_eagerly():  # Slicing a tensor takes as long as a small step.
            rows_and_digest = rows_and_digest.numpy()
        rows, digest = map(tf.convert_to_tensor, (rows_and_digest[:-1], rows_and_digest[-1]))
        return tf.nest.map_structure(lambda *values: PerReplicaBatch(values, rows, digest), *parts)

    def over(self, batch: Any) -> DistributedIterator:
        """Returns an iterator of this type over one of its batches, so that the same traces serve both."""
        first = next(leaf for leaf in tf.nest.flatten(batch) if isinstance(leaf, PerReplicaBatch))
        parts = tuple(compat.select_replica(local, batch) for local in range(len(first.values)))
        with tf.device("CPU"):
            dataset = tf.data.Dataset.from_tensors((parts, tf.concat([first.rows, [first.digest]], 0)))
            dataset = tf.data.experimental.from_variant(
                tf.data.experimental.to_variant(dataset), self._iterator.element_spec
            )
        if isinstance(self._iterator, DeviceIterator):
            return DistributedIterator(
                self._strategy, open_iterator(dataset, self._strategy.extended.worker_devices)
            )
        return DistributedIterator(self._strategy, iter(dataset))

    def __iter__(self):
        return self

    def __next__(self):
        with self._strategy.translating_failures():
            try:
                return self.get_next()
            except tf.errors.OutOfRangeError:
                raise StopIteration from None

    def get_next(self):
        """Returns the next distributed batch; raises `tf.errors.OutOfRangeError` at the end."""
        return self.packed(self.next_element())

    def next_element(self) -> Any:
        """Like `get_next`, but returns the element of the local pipeline."""
        element, self._peeked = self._peeked, None
        return self._iterator.get_next() if element is None else element

    def peek(self) -> Any:
        """Returns the next batch, or None at the end. The next read must be an eager one, which returns it again."""
        try:
            self._peeked = self.next_element()
        except tf.errors.OutOfRangeError:
            return None
        return self.packed(self._peeked)

    @property
    def has_peeked(self) -> bool:
        """Whether `peek` holds a batch that a traced function would miss."""
        return self._peeked is not None

    @property
    def specs_of_parts(self) -> tuple[Any, ...]:
        """The specs of each local replica's part of a batch."""
        return self._iterator.element_spec[0]

    def get_next_as_optional(self):
        """Returns the next distributed batch as an Optional, empty at the end."""
        optional = self._iterator.get_next_as_optional()
        return tf.cond(
            optional.has_value(),
            lambda: tf.experimental.Optional.from_value(self.packed(optional.get_value())),
            lambda: tf.experimental.Optional.empty(self.element_spec),
        )


class DistributedIteratorSpec(tf.TypeSpec):
    """Type of a `DistributedIterator`."""

    __slots__ = ["_strategy", "_iterator_spec"]

    value_type = property(lambda self: DistributedIterator)

    def __init__(self, strategy, iterator_spec):
        self._strategy = strategy
        self._iterator_spec = iterator_spec

    def _serialize(self):
        return (id(self._strategy), self._iterator_spec)

    @property
    def _component_specs(self):
        return [self._iterator_spec]

    def _to_components(self, value):
        return [value._iterator]

    def _from_components(self, components):
        (iterator,) = components
        return DistributedIterator(self._strategy, iterator)

    def _without_tensor_names(self):
        # The base class would rebuild the spec from its serialized form, which has only the strategy's id.
        return DistributedIteratorSpec(self._strategy, self._iterator_spec._without_tensor_names())

    def _with_tensor_ranks_only(self):
        return DistributedIteratorSpec(self._strategy, self._iterator_spec._with_tensor_ranks_only())

    def most_specific_common_supertype(self, others):
        """Two iterators are of one type when their strategies and elements are."""
        for other in others:
            if type(other) is not type(self) or other._strategy is not self._strategy:
                return None
        spec = self._iterator_spec.most_specific_common_supertype([o._iterator_spec for o in others])
        return None if spec is None else DistributedIteratorSpec(self._strategy, spec)
