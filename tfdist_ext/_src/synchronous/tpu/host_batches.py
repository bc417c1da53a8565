"""Reads global batches on the host, which divides them among the cores."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.loop.epochs import Epochs, Execution, Reader, ReadingParticipant
from tfdist_ext._src.synchronous.replica_reader import batch_size_of


class HostInput(ReadingParticipant):
    """The input of one loop.

    Attributes:
        capacities: For each kind of batch, the size to which smaller ones are padded.
        resumed_size: The batch size of an epoch that the loop has resumed in its middle, or 0.
    """

    def __init__(self) -> None:
        self.capacities: dict[Hashable, int] = {}
        self.resumed_size = 0

    def new_reader(self) -> Reader:
        """See `ReadingParticipant`."""
        return _Undistributed()

    def merge(self, epochs: Epochs, executions: Iterator[Execution]) -> Iterator[Execution]:
        """See `ReadingParticipant`. A run that resumes at a partial batch pads it as the interrupted one did."""
        if epochs.first_step:
            self.resumed_size = batch_size_of(epochs) or 0
        return executions


class _Undistributed(Reader):
    def create_dataset(self, epochs: Epochs) -> Any:
        return epochs.data_adapter.get_tf_dataset()


@dataclasses.dataclass(frozen=True)
class Batch:
    """A global batch of dense tensors.

    Strings, ragged and sparse tensors stay on the host. A step gets empty strings instead, which it must not use.

    Attributes:
        structure: The batch as it was read, with a spec in place of each tensor. Its batch size is unknown.
        tensors: The other tensors. They are float32 in place of float64.
    """

    structure: Any
    tensors: list[tf.Tensor]

    @classmethod
    def of(cls, data: Any) -> Batch:
        """Converts what an iterator returns, eagerly or in a graph."""

        def dense(leaf: Any) -> tf.Tensor | tf.TensorSpec | None:
            if isinstance(leaf, compat.DistributedValues):
                parts = [dense(part) for part in leaf.values]
                return tf.concat(parts, 0) if tf.is_tensor(parts[0]) else parts[0]
            if batches.none_for_optional(leaf) is None:
                return None
            if isinstance(leaf, (tf.RaggedTensor, tf.SparseTensor)):
                return tf.TensorSpec([None], tf.string, type(leaf).__name__)
            tensor = tf.convert_to_tensor(leaf)
            return _spec_of_rows(tensor) if tensor.dtype == tf.string else tensor

        data = keras.tree.map_structure(dense, data)
        tensors = [leaf for leaf in keras.tree.flatten(data) if tf.is_tensor(leaf)]
        structure = keras.tree.map_structure(lambda x: _spec_of_rows(x) if tf.is_tensor(x) else x, data)
        return cls(structure, [tf.cast(x, tf.float32) if x.dtype == tf.float64 else x for x in tensors])

    def packed(self, leaves: list[Any]) -> Any:
        """Returns the structure with other values in place of the tensors."""
        remaining = iter(leaves)

        def value_for(spec: tf.TensorSpec | None) -> Any:
            if spec is None or spec.dtype != tf.string:
                return spec and next(remaining)
            if not (leaves and tf.is_tensor(leaves[0])):
                return spec
            rows = next((leaf.shape[0] for leaf in leaves if leaf.shape.rank), 1)
            return tf.constant("", shape=[rows if size is None else size for size in spec.shape])

        return keras.tree.map_structure(value_for, self.structure)

    @property
    def specs(self) -> Any:
        """The specs of what the step receives, with an unknown batch size."""
        return self.packed(list(map(_spec_of_rows, self.tensors)))

    @property
    def size(self) -> int | None:
        """The number of examples; None unless all tensors have the same."""
        sizes = {tensor.shape[0] if tensor.shape.rank else None for tensor in self.tensors}
        return sizes.pop() if len(sizes) == 1 else None

    @property
    def kind(self) -> Hashable:
        """What batches that differ only in their size have in common."""
        return repr(self.specs)


def _spec_of_rows(tensor: tf.Tensor) -> tf.TensorSpec:
    return tf.TensorSpec([None, *tensor.shape[1:]] if tensor.shape.rank else tensor.shape, tensor.dtype)


def spec_of(element_spec: Any) -> Any:
    """Returns the specs of a global batch, given those of a dataset that may have been distributed."""

    def of_one_replica(spec: Any) -> Any:
        parts = compat.specs_of_replicas(spec)
        return spec if parts is None else batches.with_unknown_rows(parts[0])

    return keras.tree.map_structure(of_one_replica, element_spec)
