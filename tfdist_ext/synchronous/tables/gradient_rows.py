"""Sends the gradient rows of sharded tables to the workers that own them."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext.collectives import local
from tfdist_ext.sharding import sparse_gradients
from tfdist_ext.synchronous.gradients.routes import Route, Step, Term
from tfdist_ext.synchronous.tables import routing
from tfdist_ext.synchronous.tables.variable import table_over_workers


class ByRows(Route):
    """Turns the replicas' gradients of whole tables into the gradients of this worker's shards."""

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        return table_over_workers(term.variable) is not None

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[tf.IndexedSlices]:
        """See `Route`."""
        tables = [table for term in terms if (table := table_over_workers(term.variable)) is not None]
        inputs, specs, host = [], [], tables[0].host
        for table, term in zip(tables, terms, strict=True):
            gradient = sparse_gradients.summed(local.sum_replicas(term.parts))
            ids = gradient.indices if isinstance(gradient, tf.IndexedSlices) else tf.range(table.shape[0])
            inputs += [sparse_gradients.values_of(gradient), ids]
            specs += [tf.TensorSpec([None, table.shape[1]], gradient.dtype), tf.TensorSpec([None], tf.int64)]
        send = functools.partial(routing.send_gradients, host.group, [table.layout for table in tables])
        received = host.call(send, inputs, specs)
        shapes = [tf.constant(table.shard.shape.as_list(), tf.int64) for table in tables]
        return list(
            map(sparse_gradients.summed, map(tf.IndexedSlices, received[::2], received[1::2], shapes))
        )
