"""Sends each ID of a replicated table once, with the squares of its gradients if it is repeated."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext.collectives import local
from tfdist_ext.collectives.host_ops import HostCollectives
from tfdist_ext.keras_seams import repeated_ids
from tfdist_ext.sharding import sparse_gradients, squared_rows
from tfdist_ext.sharding.stacking import grouped, joined
from tfdist_ext.synchronous.gradients.routes import Route, Step, Term, keeps_occurrences


class Squares(Route):
    """Like `Occurrences`, for the optimizers that need only `squared_rows`. Tables of one width share operations."""

    def __init__(self, host: HostCollectives):
        self._host = host

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        if not keeps_occurrences(term) or term.storage.update_partition is not None:
            return False
        is_wide = (
            term.parts[0].dtype in (tf.float32, tf.float64)
            and term.parts[0].dtype == term.storage.value.dtype
        )
        return (
            is_wide
            and squared_rows.is_enough_for(term.optimizer)
            and not repeated_ids.are_shared(term.variable)
        )

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[tf.IndexedSlices]:
        """See `Route`."""
        positions = grouped([(term.parts[0].dtype, tuple(term.storage.value.shape[1:])) for term in terms])
        stacks = [_Stack([terms[index] for index in same]) for same in positions]
        sent = [part for stack in stacks for part in stack.sent()]
        received = self._host.gather_rows(sent, f"{step.name}/squares")
        totals = map(_Stack.totals, stacks, received[::2], received[1::2])
        by_position = dict(zip(itertools.chain(*positions), itertools.chain(*totals), strict=True))
        return [by_position[index] for index in range(len(terms))]


class _Stack:
    """Tables whose rows are interleaved, so that an invalid ID cannot reach another table."""

    def __init__(self, terms: Sequence[Term]):
        self._gradients = [
            term.parts[0] if len(term.parts) == 1 else local.sum_replicas(term.parts) for term in terms
        ]
        self._shapes = [tuple(term.storage.value.shape) for term in terms]

    def sent(self) -> tuple[tf.IndexedSlices, tf.IndexedSlices]:
        """Returns the gradients of the IDs that this worker has once, and both sums for the others."""
        rows = [tf.cast(gradient.indices, tf.int64) for gradient in self._gradients]
        keys = [own * len(rows) + number for number, own in enumerate(rows)] if rows[1:] else rows
        ids, positions, counts = tf.unique_with_counts(joined(keys))
        values = tf.ensure_shape(joined([g.values for g in self._gradients]), [None, *self._shapes[0][1:]])
        sums = tf.math.unsorted_segment_sum(squared_rows.of(values), positions, tf.size(ids))
        (single, others), (single_ids, other_ids) = (
            tf.dynamic_partition(x, tf.cast(counts > 1, tf.int32), 2) for x in (sums, ids)
        )
        return tf.IndexedSlices(single[:, 0], single_ids), tf.IndexedSlices(others, other_ids)

    def totals(self, single: tf.IndexedSlices, repeated: tf.IndexedSlices) -> list[tf.IndexedSlices]:
        """Returns the gradient of each table, given what all workers have sent."""
        both = tf.IndexedSlices(squared_rows.of(single.values), single.indices)
        total = local.sum_duplicate_rows(local.sum_replicas([both, repeated]))
        values, rows = [total.values], [total.indices]
        if (count := len(self._shapes)) > 1:
            tables = tf.cast(total.indices % count, tf.int32)
            values, rows = (
                tf.dynamic_partition(x, tables, count) for x in (total.values, total.indices // count)
            )
        shapes = [tf.constant(shape, tf.int64) for shape in self._shapes]
        return list(map(tf.IndexedSlices, values, map(sparse_gradients.distinct, rows), shapes))
