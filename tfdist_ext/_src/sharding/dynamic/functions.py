"""The functions that look up and update a stack of shards. All stacks of equal size and rules share their graphs."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext._src.sharding.dynamic import index
from tfdist_ext._src.sharding.dynamic import keys as keys_lib
from tfdist_ext._src.sharding.dynamic.directory import Directory, Keys
from tfdist_ext._src.sharding.dynamic.maps import Handles, scatter
from tfdist_ext._src.sharding.dynamic.shared import shared
from tfdist_ext._src.sharding.stacking import Parts, positions_of

# The status of a key in the result of `completed`. Any other key has 0.
DUE, KNOWN = 1, 2


class Rules(NamedTuple):
    """The arguments of a `DynamicEmbedding` that decide how keys get and lose rows."""

    min_count: int
    eviction: str | None
    initial_rows: keys_lib.InitialRows
    is_stacked: bool = False


@shared
def rows_of(kind: type[Directory], maps: Sequence[Handles], keys: tf.Tensor, lengths: tf.Tensor) -> tf.Tensor:
    """Returns a row for each key, which is the key's if it has one. `lengths` has the number of each shard's keys."""
    directories = list(map(kind, maps))
    for directory in directories:
        directory.maps.refresh(directory.totals, is_updating=False)
    return directories[0].maps.find(*_keys(maps, keys, lengths))


@shared
def completed(
    static: tuple[type[Directory], Rules],
    maps: Sequence[Handles],
    keys: tf.Tensor,
    lengths: tf.Tensor,
    rows: tf.Tensor,
    values: tf.Tensor,
) -> tf.Tensor:
    """Appends the status of each key to the values of `rows_of`.

    A key is `DUE` if this step would admit it, and then gets its initial values. The rows are checked after they have
    been read, because a parameter server may give one to another key at any time.
    """
    kind, rules = static
    (ids, *candidates), every = map(kind, maps), _keys(maps, keys, lengths)
    is_known = ids.check(every, rows).is_known
    due = positions_of(~is_known)
    if rules.eviction is None:
        due = tf.gather(due, positions_of(ids.has_room(every.take(due))))
    if candidates:
        due = tf.gather(due, positions_of(candidates[0].find(every.take(due)).counts + 1 >= rules.min_count))
    new = every.take(due)
    initial = rules.initial_rows(*ids.seeded(new))
    return tf.raw_ops.InplaceUpdate(
        x=tf.concat([values, tf.cast(is_known, values.dtype)[:, None] * KNOWN], 1),
        i=tf.cast(due, tf.int32),
        v=tf.pad(initial, [[0, 0], [0, 1]], constant_values=tf.constant(DUE, values.dtype)),
    )


@shared
def updated(
    static: tuple[type[Directory], Rules, Sequence[tuple[tf.DType, float | None]]],
    maps: Sequence[Handles],
    variables: Sequence[Sequence[tf.Tensor]],
    keys: tf.Tensor,
    lengths: tf.Tensor,
    gradients: tf.Tensor,
    messages: tf.Tensor,
) -> tuple[tf.Tensor, tf.Tensor, tf.Tensor, tf.Tensor]:
    """Counts a step with distinct keys, and admits those that are due.

    Args:
        static: The implementation, the rules, and the dtype and initial value of each variable; None for the initial
            values of the row.
        maps: The maps. Their mutexes are in the order in which they are locked.
        variables: For the table and for each of its slots, the handles of the shards.
        keys: The keys.
        lengths: The number of each shard's keys.
        gradients: The gradient of each key.
        messages: Each shard's error for keys that are row numbers.

    Returns:
        The gradients of the keys that have a row, those rows, their number for each shard, and each shard's number of
        rejected keys.
    """
    (kind, rules, initial_values), every = static, _keys(maps, keys, lengths)

    def record() -> tuple[tf.Tensor, tf.Tensor]:
        ids, *candidates = map(kind, maps)

        def reset(admitted: Keys, rows: tf.Tensor) -> list[tf.Operation]:
            initial, own = (
                rules.initial_rows(*ids.seeded(admitted)),
                admitted.parts.split(rows),
            )
            values = [
                admitted.parts.split(tf.cast(initial, dtype))
                if value is None
                else [tf.constant(value, dtype)] * len(own)
                for dtype, value in initial_values
            ]
            return [
                op for pair in zip(variables, values, strict=True) for op in scatter(pair[0], own, pair[1])
            ]

        select = functools.partial(candidates[0].count_up_to, limit=rules.min_count) if candidates else None
        return ids.record(every, rules.eviction, select, reset)

    invalid = every.parts.owners(positions_of(tf.equal(keys, keys_lib.EMPTY))[:1])
    assertion = tf.raw_ops.Assert(condition=tf.size(invalid) == 0, data=[tf.gather(messages, invalid)])
    with tf.control_dependencies([assertion]):
        rows, rejections = index.locked([mutex for one in maps for mutex in one.mutexes], record)
    kept = positions_of(rows >= 0)
    gradients = tf.cond(tf.size(kept) < tf.size(rows), lambda: tf.gather(gradients, kept), lambda: gradients)
    return gradients, tf.gather(rows, kept), every.parts.among(kept).lengths, rejections


def _keys(maps: Sequence[Handles], keys: tf.Tensor, lengths: tf.Tensor) -> Keys:
    return Keys(keys, Parts(tf.ensure_shape(lengths, [len(maps[0].entries)])))
