"""Sends the gradient rows of sharded tables to the workers that own them."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext.collectives import local
from tfdist_ext.sharding import sparse_gradients
from tfdist_ext.sharding.storage import Storage
from tfdist_ext.sharding.storage.by_rows import RowsOverWorkers
from tfdist_ext.sharding.table_stack import KeyStack, TableStack, grouped
from tfdist_ext.synchronous.gradients.routes import Route, Step, Term
from tfdist_ext.synchronous.tables import routing


class ByRows(Route):
    """Turns the replicas' gradients of whole tables into the gradients of this worker's shards."""

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        return term.storage.exchanges_rows

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[tf.IndexedSlices]:
        """See `Route`."""
        tables = [term.storage for term in terms if isinstance(term.storage, RowsOverWorkers)]
        gradients = [_as_rows(term.storage, local.sum_replicas(term.parts)) for term in terms]
        kinds = grouped(
            (table.row_spec, table.has_keys, g.dtype) for table, g in zip(tables, gradients, strict=True)
        )
        stacks = [routing.stack_of_tables([tables[index] for index in same]) for same in kinds]
        inputs, specs, host = [], [], tables[0].partition.host
        for same, stack in zip(kinds, stacks, strict=True):
            total = _stacked([gradients[index] for index in same], stack)
            inputs += [total.values, total.indices]
            specs.append(tf.TensorSpec([None, tables[same[0]].value.shape[1]], total.dtype))
            specs += [tf.TensorSpec([None], tf.int64)] * 3
        received = host.call(functools.partial(routing.send_gradients, host.group, stacks), inputs, specs)
        results: dict[int, tf.IndexedSlices] = {}
        for number, same in enumerate(kinds):
            shards = [tables[index].local_part for index in same]
            results.update(zip(same, _unstacked(shards, *received[4 * number : 4 * number + 4]), strict=True))
        return [results[index] for index in range(len(terms))]


def _as_rows(table: Storage, gradient: tf.Tensor | tf.IndexedSlices) -> tf.IndexedSlices:
    table.check_gradient(gradient)
    if isinstance(gradient, tf.IndexedSlices):
        return gradient
    return tf.IndexedSlices(gradient, tf.range(tf.shape(gradient, tf.int64)[0]))


def _stacked(gradients: Sequence[tf.IndexedSlices], stack: TableStack) -> tf.IndexedSlices:
    """Returns the gradient of a stack, in which no row is repeated."""
    if isinstance(stack, KeyStack):
        gradients = list(map(sparse_gradients.summed, gradients))
        keys = [one.indices for one in gradients]
        tables = tf.repeat(tf.range(len(keys), dtype=tf.int64), tf.concat(tf.shape_n(keys), 0))
        values = tf.concat([one.values for one in gradients], 0)
        return tf.IndexedSlices(values, tf.stack([tables, tf.concat(keys, 0)], 1))
    ids = [tf.cast(one.indices, tf.int64) + start for one, start in zip(gradients, stack.starts, strict=True)]
    values = tf.concat([one.values for one in gradients], 0)
    return local.sum_duplicate_rows(tf.IndexedSlices(values, tf.concat(ids, 0)))


def _unstacked(
    shards: Sequence[tf.Variable], values: tf.Tensor, rows: tf.Tensor, counts: tf.Tensor, positions: tf.Tensor
) -> list[tf.IndexedSlices]:
    """Returns the gradient of each shard from a result of `routing.send_gradients`."""
    sums = tf.math.unsorted_segment_sum(values, positions, tf.size(rows))
    parts = (tf.split(whole, counts, num=len(shards)) for whole in (sums, rows))
    return [
        tf.IndexedSlices(part, sparse_gradients.distinct(own), tf.constant(shard.shape.as_list(), tf.int64))
        for shard, part, own in zip(shards, *parts, strict=True)
    ]
