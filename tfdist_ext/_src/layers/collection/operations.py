"""Deduplication and pooling in a graph: with TensorFlow's operations, which are the reference, or on the host."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.layers.collection.bags import Bags
from tfdist_ext._src.sharding import kernels, repeats
from tfdist_ext._src.sharding.members import Members
from tfdist_ext._src.sharding.storage import Storage
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import trace
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.synchronous.tables import routing


class DistinctRows(NamedTuple):
    """The rows that a batch uses in a stack.

    Attributes:
        rows: Their numbers, which are valid in any case.
        places: The position in `rows` of each ID.
        problem: A string with the error about an invalid ID, or an empty one.
    """

    rows: tf.Tensor
    places: tf.Tensor
    problem: tf.Tensor


class Operations:
    """TensorFlow's operations, with the gradients that it derives. They run on any task or device, and in exports."""

    def distinct(self, bags: Bags, tables: np.ndarray, members: Members, storage: Storage) -> DistinctRows:
        """Validates and deduplicates IDs, given the table of each feature."""
        limits, starts = (tf.gather(one[tables], bags.features) for one in (members.sizes, members.starts))
        ids = tf.where(bags.ids < 0, bags.ids + limits, bags.ids)
        valid = tf.maximum(tf.minimum(ids, limits - 1), 0)
        first = tf.where(valid != ids)[:1, 0]
        message = tf.gather(
            members.out_of_range_messages(), tf.gather(tables, tf.gather(bags.features, first))
        )
        problem = tf.strings.reduce_join([message, tf.as_string(tf.gather(bags.ids, first))], separator=" ")
        rows, places = tf.unique(valid + starts)
        return DistinctRows(rows, places, problem)

    def pool(
        self, rows: tf.Tensor, sources: tf.Tensor, targets: tf.Tensor, count: tf.Tensor, *factors: tf.Tensor
    ) -> tf.Tensor:
        """Like `repeats.pool`, with gradients for the rows and the optional factors."""
        # As a product with a sparse matrix, it takes a third of the time of a gather and `unsorted_segment_sum`.
        pooled = tf.raw_ops.SparseTensorDenseMatMul(
            a_indices=tf.stack([targets, sources], 1),
            a_values=factors[0] if factors else tf.ones_like(sources, rows.dtype),
            a_shape=tf.cast(tf.stack([count, tf.shape(rows)[0]]), tf.int64),
            b=rows,
        )
        pooled.set_shape([None, rows.shape[1]])
        return pooled


class HostOperations(Operations):
    """Deduplicates in Python, together with the routing, so the graph runs only in this process."""

    def distinct(self, bags: Bags, tables: np.ndarray, members: Members, storage: Storage) -> DistinctRows:
        """See `Operations`."""
        runs, stack = (
            tables[bags.runs],
            routing.stack_of_tables([storage]) if storage.exchanges_rows else None,
        )

        def find(ids: np.ndarray, lengths: np.ndarray) -> tuple[np.ndarray, np.ndarray, str]:
            ids, invalid = repeats.wrapped(ids, members.sizes[runs], lengths)
            values, counts, places = repeats.distinct(ids, runs, lengths)
            problem = f"{members.out_of_range_messages()[runs[invalid[0]]]} {invalid[1]}" if invalid else ""
            values += members.starts.repeat(counts)
            if stack is not None:
                values, places = stack.prepare(values, places)
            return values, places, problem

        specs = tf.TensorSpec([None], tf.int64), tf.TensorSpec([None], tf.int32), tf.TensorSpec([], tf.string)
        return DistinctRows(*_on_host(find, [bags.ids, bags.lengths], specs))


class CompiledOperations(HostOperations):
    """Also pools with a kernel."""

    def pool(
        self, rows: tf.Tensor, sources: tf.Tensor, targets: tf.Tensor, count: tf.Tensor, *factors: tf.Tensor
    ) -> tf.Tensor:
        """See `Operations`. The gradient pools in the other direction."""

        @tf.custom_gradient
        def pooled(rows: tf.Tensor, *factors: tf.Tensor) -> tuple[tf.Tensor, Callable[..., Any]]:
            num_rows, spec = tf.shape(rows)[0], tf.TensorSpec([None, rows.shape[1]], rows.dtype)

            def backward(dy: tf.Tensor) -> list[tf.Tensor]:
                dy = tf.ensure_shape(tf.convert_to_tensor(dy), spec.shape)
                of_factors = (
                    tf.reduce_sum(tf.gather(rows, sources) * tf.gather(dy, targets), 1) for _ in factors
                )
                return [self.pool(dy, targets, sources, num_rows, *factors), *of_factors]

            return _on_host(repeats.pool, [rows, sources, targets, count, *factors], [spec])[0], backward

        return pooled(rows, *factors)


def _on_host(
    function: Callable[..., Any], inputs: Sequence[tf.Tensor], specs: Sequence[tf.TensorSpec]
) -> list[tf.Tensor]:
    results = tf.nest.flatten(
        tf.numpy_function(function, inputs, [spec.dtype for spec in specs], stateful=False)
    )
    for result, spec in zip(results, specs, strict=True):
        result.set_shape(spec.shape)
    return results


def for_this_call(dtype: str) -> Operations:
    """Chooses the implementation. Only the step of a synchronous replica is known never to leave this process."""
    if trace.current() is not None or replica_state.is_trial() or compat.is_exporting():
        return Operations()
    replica = replica_state.current_replica()
    if replica is None or not is_synchronous(replica.strategy) or tf.executing_eagerly():
        return Operations()
    is_compiled = (
        "CPU" in replica.strategy.extended.worker_devices[0] and dtype in kernels.DTYPES and kernels.load()
    )
    return CompiledOperations() if is_compiled else HostOperations()
