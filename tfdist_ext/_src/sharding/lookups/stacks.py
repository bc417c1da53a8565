"""Turns lookups into one request for each stack of tables, and the fetched rows into the result of each lookup."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext._src.sharding import ids as ids_lib
from tfdist_ext._src.sharding.dynamic.functions import DUE, KNOWN
from tfdist_ext._src.sharding.stacking import Parts, grouped, joined, positions_of
from tfdist_ext._src.sharding.storage import Storage, stacks_among


@dataclasses.dataclass(frozen=True, eq=False)
class Lookup:
    """One call of an embedding layer.

    Attributes:
        table: The table.
        ids: An int64 vector, as the layer has received it.
        state: The result of `Storage.mark`, or empty to read in program order.
        fallback: For a dynamic table, the row of IDs that have none.
        admits: For a dynamic table, whether the IDs that are due have their initial rows.
        problem: If the layer has validated the IDs: a string with the error that all workers raise, or an empty one.
    """

    table: Storage
    ids: tf.Tensor
    state: Sequence[tf.Tensor] = ()
    fallback: tf.Tensor | None = None
    admits: bool = False
    problem: tf.Tensor | None = None


class Found(NamedTuple):
    """The result of a lookup.

    Attributes:
        rows: The row of each ID, or of each distinct one if there are `places`.
        places: For each ID, its position in `rows`.
        indices: The row number or the key of each of `rows`.
        targets: For a dynamic table, the position of each of `rows`; their number for the fallback row.
        size: The number of `rows`, plus 1 for a dynamic table.
    """

    rows: tf.Tensor
    places: tf.Tensor | None = None
    indices: tf.Tensor | None = None
    targets: tf.Tensor | None = None
    size: tf.Tensor | None = None


class Request(NamedTuple):
    """The tables of a stack, each with its IDs or keys and its `Lookup.state`; and any `Lookup.problem`s."""

    tables: Sequence[Storage]
    ids: Sequence[tf.Tensor]
    states: Sequence[Sequence[tf.Tensor]]
    problems: Sequence[tf.Tensor] = ()


# Returns, for each request, the joined results of `Storage.read` for its IDs.
Fetch = Callable[[Sequence[Request]], list[tf.Tensor]]


def resolve(lookups: Sequence[Lookup], fetch: Fetch) -> list[Found]:
    """Returns the result of each lookup, with one call of `fetch`."""
    by_table = grouped(id(lookup.table.value) for lookup in lookups)
    members = [
        [by_table[index] for index in same]
        for same in stacks_among([lookups[positions[0]].table for positions in by_table])
    ]
    stacks = [
        _kind_of(lookups[same[0][0]].table)([[lookups[index] for index in own] for own in same])
        for same in members
    ]
    results: dict[int, Found] = {}
    for same, stack, rows in zip(members, stacks, fetch([stack.request() for stack in stacks]), strict=True):
        results.update(zip(tf.nest.flatten(same), stack.results(rows), strict=True))
    return [results[index] for index in range(len(lookups))]


def specs_of(table: Storage) -> Found:
    """Returns the `tf.TensorSpec`s of the result of a lookup."""
    return _kind_of(table).specs_of(table)


def _kind_of(table: Storage) -> type[_Stack]:
    if table.has_keys:
        return _Keys
    return _Stack if table.exchanges_rows else _DistinctRows


class _Stack:
    """Lookups whose exchange validates their IDs and finds the distinct ones.

    Args:
        by_table: The lookups of each table.
    """

    def __init__(self, by_table: Sequence[Sequence[Lookup]]):
        self._by_table = by_table
        self._lookups = [lookup for own in by_table for lookup in own]
        self._tables = [own[0].table for own in by_table]

    @classmethod
    def specs_of(cls, table: Storage) -> Found:
        return Found(tf.TensorSpec([None, *table.value.shape[1:]], table.value.dtype))

    def request(self) -> Request:
        return self._request([joined([lookup.ids for lookup in own]) for own in self._by_table])

    def results(self, rows: tf.Tensor) -> list[Found]:
        return list(map(Found, Parts.of([lookup.ids for lookup in self._lookups]).split(rows)))

    def _request(self, ids: Sequence[tf.Tensor]) -> Request:
        problems = [lookup.problem for lookup in self._lookups if lookup.problem is not None]
        return Request(self._tables, ids, [own[0].state for own in self._by_table], problems)


class _DistinctRows(_Stack):
    """Lookups that request each ID once, and whose gradients have each once."""

    def __init__(self, by_table: Sequence[Sequence[Lookup]]):
        super().__init__(by_table)
        ids = [lookup.ids for lookup in self._lookups]
        parts = Parts.of(ids)
        indices = parts.split(self._indices_of(joined(ids), parts))
        self._distinct, self._places = zip(*map(tf.unique, indices), strict=True)
        self._parts, following = Parts.of(self._distinct), iter(self._distinct)
        shared = [[next(following) for _ in own] for own in by_table]
        self._wanted, self._repeats = zip(
            *((own[0], None) if len(own) == 1 else tf.unique(joined(own)) for own in shared), strict=True
        )

    @classmethod
    def specs_of(cls, table: Storage) -> Found:
        places, indices = (tf.TensorSpec([None], dtype) for dtype in (tf.int32, table.index_dtype))
        return Found(super().specs_of(table).rows, places, indices, size=tf.TensorSpec([], tf.int64))

    def request(self) -> Request:
        return self._request(self._wanted)

    def results(self, rows: tf.Tensor) -> list[Found]:
        found = self._parts.split(self._by_lookup(rows))
        columns = zip(found, self._places, self._distinct, tf.unstack(self._parts.lengths), strict=True)
        return [Found(own, places, indices, size=count) for own, places, indices, count in columns]

    def _indices_of(self, ids: tf.Tensor, parts: Parts) -> tf.Tensor:
        tables = [lookup.table.variable for lookup in self._lookups]
        return tf.cast(ids_lib.wrapped(tables, ids, parts.owners()), self._tables[0].index_dtype)

    def _by_lookup(self, rows: tf.Tensor) -> tf.Tensor:
        """Repeats the rows that several lookups in a table have in common."""
        if len(self._lookups) == len(self._tables):
            return rows
        pairs = zip(Parts.of(self._wanted).split(rows), self._repeats, strict=True)
        return joined([own if repeats is None else tf.gather(own, repeats) for own, repeats in pairs])


class _Keys(_DistinctRows):
    """Lookups in dynamic tables."""

    @classmethod
    def specs_of(cls, table: Storage) -> Found:
        rows, places, indices, _, size = super().specs_of(table)
        return Found(rows, places, indices, tf.TensorSpec([None], tf.int64), size)

    def results(self, rows: tf.Tensor) -> list[Found]:
        parts, lookups = self._parts, self._lookups
        values, status = tf.split(self._by_lookup(rows), [rows.shape[1] - 1, 1], axis=1)
        owners = parts.owners()
        needed = tf.constant([DUE if lookup.admits else KNOWN for lookup in lookups], rows.dtype)
        missing = positions_of(tf.reshape(status, [-1]) < tf.gather(needed, owners))
        of_missing, missing = tf.gather(owners, missing), missing[:, None]
        fallbacks = tf.gather(tf.stack([lookup.fallback for lookup in lookups]), of_missing)
        values = tf.tensor_scatter_nd_update(values, missing, fallbacks)
        starts = tf.gather(tf.cumsum(parts.lengths, exclusive=True), owners)
        targets = tf.tensor_scatter_nd_update(
            tf.range(tf.size(owners, tf.int64)) - starts, missing, tf.gather(parts.lengths, of_missing)
        )
        counts = tf.unstack(parts.lengths + 1)
        return list(
            map(Found, parts.split(values), self._places, self._distinct, parts.split(targets), counts)
        )

    def _indices_of(self, ids: tf.Tensor, parts: Parts) -> tf.Tensor:
        return self._tables[0].keys_of(ids)
