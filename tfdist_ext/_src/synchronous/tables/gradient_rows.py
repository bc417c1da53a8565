"""Sends the gradient rows of sharded tables to the workers that own them."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext._src.collectives import local
from tfdist_ext._src.collectives.host_ops import HOST
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.stacking import Parts, joined
from tfdist_ext._src.sharding.storage import stacks_among
from tfdist_ext._src.synchronous.gradients.routes import Route, Step, Term
from tfdist_ext._src.synchronous.tables import routing


class ByRows(Route):
    """Turns the replicas' gradients of whole tables into the gradients of this worker's shards."""

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        return term.storage.exchanges_rows

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[list[tf.IndexedSlices]]:
        """See `Route`. The sums stay in host memory."""
        with tf.device(HOST):
            return [[total] * len(terms[0].parts) for total in self._sum(terms)]

    def _sum(self, terms: Sequence[Term]) -> list[tf.IndexedSlices]:
        tables, gradients = [term.storage for term in terms], list(map(_as_rows, terms))
        members = stacks_among(tables, [gradient.dtype for gradient in gradients])
        inputs, specs = [], []
        for same in members:
            ids = [gradients[index].indices for index in same]
            inputs += [
                joined([gradients[index].values for index in same]),
                joined(ids),
                Parts.of(ids).lengths,
            ]
            specs.append(tf.TensorSpec([None, tables[same[0]].value.shape[1]], gradients[same[0]].dtype))
            specs += [tf.TensorSpec([None], tf.int64), tf.TensorSpec([len(same)], tf.int64)]
        stacks = [routing.stack_of_tables([tables[index] for index in same]) for same in members]
        host = tables[0].value.host
        received = host.call(functools.partial(routing.send_gradients, host.group, stacks), inputs, specs)
        results: dict[int, tf.IndexedSlices] = {}
        shape_of = functools.cache(lambda shape: tf.constant(shape, tf.int64))
        for number, same in enumerate(members):
            sums, rows, counts = received[3 * number : 3 * number + 3]
            for index, values, own in zip(same, *map(Parts(counts).split, (sums, rows)), strict=True):
                shape = shape_of(tuple(tables[index].local_part.shape))
                results[index] = tf.IndexedSlices(values, sparse_gradients.distinct(own), shape)
        return [results[index] for index in range(len(terms))]


def _as_rows(term: Term) -> tf.IndexedSlices:
    """Returns this worker's gradient with int64 indices, which do not repeat if they are keys."""
    gradient = term.parts[0] if len(term.parts) == 1 else local.sum_replicas(term.parts)
    term.storage.check_gradient(gradient)
    if not isinstance(gradient, tf.IndexedSlices):
        return tf.IndexedSlices(gradient, tf.range(tf.shape(gradient, tf.int64)[0]))
    if term.storage.has_keys:
        return sparse_gradients.summed(gradient)
    return tf.IndexedSlices(gradient.values, tf.cast(gradient.indices, tf.int64))
