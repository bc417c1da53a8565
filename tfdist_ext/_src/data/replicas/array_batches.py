"""Reads unshuffled arrays by slicing them. Setting up a distributed pipeline takes longer than many batches."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import position_of
from tfdist_ext._src.step.inputs import fingerprints

_HASHED_BYTES = 4 << 20


class ArrayBatches:
    """The global batches of arrays that every worker has.

    Args:
        arrays: A structure of dense arrays or tensors; see `accepts`.
        batch_size: The size of the global batch.
        create_pipeline: Returns a distributed dataset of the same batches.
        copies: Whether later changes of the arrays must be ignored.

    Attributes:
        leaves: The flattened arrays.
        element_spec: The specs of a batch, with an unknown size.
        uses_pipeline: Whether new passes read the distributed dataset. All workers must set it alike.
    """

    def __init__(
        self, arrays: Any, batch_size: int, create_pipeline: Callable[[], Iterable[Any]], copies: bool
    ):
        self.leaves = [as_array(leaf, copies) for leaf in tf.nest.flatten(arrays)]
        self.batch_size, self.num_examples = batch_size, len(self.leaves[0])
        self.num_batches = math.ceil(self.num_examples / batch_size)
        self.bytes_per_batch = sum(leaf[:batch_size].nbytes for leaf in self.leaves)
        specs = [tf.TensorSpec([None, *leaf.shape[1:]], leaf.dtype) for leaf in self.leaves]
        self.element_spec = tf.nest.pack_sequence_as(arrays, specs)
        self.uses_pipeline = False
        self._dtypes = [spec.dtype for spec in specs]
        self._pipeline = functools.cache(create_pipeline)

    @staticmethod
    def accepts(arrays: Any) -> bool:
        """Returns whether all leaves are dense and in memory, and there is an example."""
        return all(
            (type(leaf) is np.ndarray or (isinstance(leaf, tf.Tensor) and not tf.is_symbolic_tensor(leaf)))
            and math.prod(leaf.shape)
            for leaf in tf.nest.flatten(arrays)
        )

    @functools.cached_property
    def fingerprint(self) -> str:
        """A fingerprint of all values, shapes and batch boundaries."""
        parts = [repr((self.batch_size, [(leaf.shape, leaf.dtype.name) for leaf in self.leaves]))]
        with tf.device("CPU"):
            for leaf in self.leaves:
                step = max(1, _HASHED_BYTES // leaf[:1].nbytes)
                chunks = (tf.constant(leaf[start : start + step]) for start in range(0, len(leaf), step))
                parts += map(fingerprints.of_tensor, chunks)
        return fingerprints.of_bytes("".join(parts).encode())

    def bounds(self, number: int) -> tuple[int, int]:
        """Returns the first example of a batch, and its size."""
        start = number * self.batch_size
        return start, min(self.batch_size, self.num_examples - start)

    def tensors(self, start: int, size: int) -> list[tf.Tensor]:
        """Returns some examples of each leaf."""
        pairs = zip(self.leaves, self._dtypes, strict=True)
        return [tf.constant(leaf[start : start + size], dtype) for leaf, dtype in pairs]

    def batch(self, number: int) -> Any:
        """Returns a whole batch."""
        return tf.nest.pack_sequence_as(self.element_spec, self.tensors(*self.bounds(number)))

    def __iter__(self) -> Iterator[Any]:
        return iter(self._pipeline()) if self.uses_pipeline else map(self.batch, range(self.num_batches))


def sliced_by(dataset: object) -> tuple[Any, int] | None:
    """Returns the tensors and the batch size of a dataset that only batches `from_tensor_slices`, else None."""
    nodes = list(compat.dataset_nodes(dataset)) if isinstance(dataset, tf.data.Dataset) else []
    stages = [one for one in nodes if compat.dataset_type_name(one) != "_PrefetchDataset"]
    if list(map(compat.dataset_type_name, stages)) != ["_BatchDataset", "_TensorSliceDataset"]:
        return None
    batch, source = stages
    is_dense = all(isinstance(spec, tf.TensorSpec) for spec in tf.nest.flatten(source.element_spec))
    if not is_dense or compat.drops_remainder(batch) or any(map(position_of, nodes)):
        return None
    tensors = tf.nest.pack_sequence_as(source.element_spec, compat.source_tensors(source))
    return tensors, compat.dataset_settings(batch)["batch_size"]


def as_array(leaf: np.ndarray | tf.Tensor, copies: bool) -> np.ndarray:
    """Returns an array, without copying a tensor if possible. With `copies`, an array is copied."""
    if isinstance(leaf, np.ndarray) and leaf.dtype.kind in "biufc":
        return leaf.copy() if copies else leaf
    tensor = tf.convert_to_tensor(leaf)
    is_viewable = np.dtype(tensor.dtype.as_numpy_dtype).kind in "biuf" and "CPU" in tensor.backing_device
    return np.asarray(memoryview(tensor)) if is_viewable else tensor.numpy()
