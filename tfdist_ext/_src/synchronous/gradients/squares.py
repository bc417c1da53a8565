"""Sends each ID of a replicated table once, with the squares of its gradients if it is repeated."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext._src.collectives import bundles, local
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.sharding import repeats, sparse_gradients, squared_rows
from tfdist_ext._src.sharding.stacking import Parts, grouped, joined
from tfdist_ext._src.step.keras import repeated_ids
from tfdist_ext._src.synchronous.gradients.routes import Route, Step, Term, keeps_occurrences

_NUM_SENT = 5


class Squares(Route):
    """Like `Occurrences`, for the optimizers that need only `squared_rows`. Tables of one width form a stack."""

    def __init__(self, host: HostCollectives):
        self._host = host

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        if not keeps_occurrences(term) or term.storage.update_partition is not None:
            return False
        dtype = term.parts[0].dtype
        if dtype not in (tf.float32, tf.float64) or dtype != term.storage.value.dtype:
            return False
        return squared_rows.is_enough_for(term.optimizer) and not repeated_ids.are_shared(term.variable)

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[tf.IndexedSlices]:
        """See `Route`."""
        gradients = [
            term.parts[0] if len(term.parts) == 1 else local.sum_replicas(term.parts) for term in terms
        ]
        shapes = [tuple(term.storage.value.shape) for term in terms]
        stacks = grouped(
            (gradient.dtype, shape[1:]) for gradient, shape in zip(gradients, shapes, strict=True)
        )
        inputs, specs = [], []
        for same in stacks:
            ids = [tf.cast(gradients[index].indices, tf.int64) for index in same]
            values = joined([gradients[index].values for index in same])
            inputs += [values, joined(ids), Parts.of(ids).lengths]
            specs.append(tf.TensorSpec([None, 2, *shapes[same[0]][1:]], values.dtype))
            specs += [tf.TensorSpec([None], tf.int64), tf.TensorSpec([len(same)], tf.int64)]
        exchange = functools.partial(_exchange, self._host.group, f"{step.name}/squares")
        received, results = self._host.call(exchange, inputs, specs), {}
        for same, sums, rows, counts in zip(stacks, *(received[start::3] for start in range(3)), strict=True):
            for index, values, own in zip(same, *map(Parts(counts).split, (sums, rows)), strict=True):
                shape = tf.constant(shapes[index], tf.int64)
                results[index] = tf.IndexedSlices(values, sparse_gradients.distinct(own), shape)
        return [results[index] for index in range(len(terms))]


def _exchange(group: ProcessGroup, name: str, *arrays: np.ndarray) -> list[np.ndarray]:
    """Takes the gradient rows, their IDs and their number per table for each stack. Returns the same for the sums."""
    sent = [
        part for stack in zip(arrays[::3], arrays[1::3], arrays[2::3], strict=True) for part in _sent(*stack)
    ]
    received, results = bundles.all_gather(group, sent, name), []
    for number, values in enumerate(arrays[::3]):
        sums, ids, counts = _total([own[_NUM_SENT * number :][:_NUM_SENT] for own in received])
        results += [sums.reshape(len(sums), 2, *values.shape[1:]), ids, counts]
    return results


def _sent(values: np.ndarray, ids: np.ndarray, counts: np.ndarray) -> tuple[np.ndarray, ...]:
    """Returns the distinct IDs, their number per table, their sums, which of them are repeated, and their squares."""
    own = repeats.distinct(ids, np.arange(len(counts)), counts)
    rows = values.reshape(len(values), math.prod(values.shape[1:]))
    sums, repeated, squares = repeats.sums_and_squares(rows, own)
    return own.values, own.counts, sums, repeated.astype(np.int32), squares


def _total(by_worker: Sequence[Sequence[np.ndarray]]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Adds the results of `_sent`, in the order of the workers. Those of an absent one are empty."""
    terms = []
    for _, _, sums, repeated, squares in by_worker:
        with np.errstate(over="ignore"):
            terms.append(np.concatenate([sums, np.square(sums)], 1))
        terms[-1][repeated, sums.shape[1] :] = squares
    ids, counts = bundles.concatenated([own[:2] for own in by_worker])
    tables = np.concatenate([np.arange(len(own[1])) for own in by_worker])
    total = repeats.distinct(ids, tables, counts)
    return repeats.sum_rows(terms, total.places, len(total.values)), total.values.copy(), total.counts
