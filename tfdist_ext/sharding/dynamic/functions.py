"""The functions that look up and update a shard. All tables with equal rules share their graphs."""

from __future__ import annotations

import concurrent.futures
import functools
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from tfdist_ext.sharding.dynamic import keys as keys_lib
from tfdist_ext.sharding.dynamic.directory import Directory, Handles, Total, positions_of

# The status of a key in the result of `completed`. Any other key has 0.
DUE, KNOWN = 1, 2


class Rules(NamedTuple):
    """The arguments of a `DynamicEmbedding` that decide how keys get and lose rows."""

    min_count: int
    eviction: str | None
    initial_rows: keys_lib.InitialRows


def _shared(function: Callable[..., Any]) -> Callable[..., Any]:
    """Traces a function once for each value of its first argument, and keeps it out of its callers' graphs.

    Inlined, these hundreds of operations would be traced and optimized again for each table, shard and replica.
    """
    traces: dict[Hashable, Any] = {}

    def trace(static: Hashable, specs: Any) -> Any:
        def bound(*arguments: Any) -> Any:
            return function(static, *arguments)

        bound.__name__ = f"dynamic_table_{function.__name__}"
        traced = tf.function(bound, autograph=False, experimental_attributes={"_noinline": True})
        return traced.get_concrete_function(*specs)

    def spec_of(tensor: tf.Tensor | None) -> tf.TensorSpec | None:
        if tensor is None:
            return None
        shape = () if tensor.dtype == tf.resource else tensor.shape
        return tf.TensorSpec([None, *shape[1:]] if len(shape) else [], tensor.dtype)

    @functools.wraps(function)
    def call(static: Hashable, *arguments: Any) -> Any:
        specs = tf.nest.map_structure(spec_of, arguments)
        key = static, *tf.nest.flatten(specs)
        if key not in traces:
            # In another thread, no graph, device, strategy or tape of the caller applies.
            with concurrent.futures.ThreadPoolExecutor(1) as executor:
                traces[key] = executor.submit(trace, static, specs).result()
        return traces[key](*tf.nest.map_structure(_opaque, arguments))

    return call


def _opaque(tensor: Any) -> Any:
    """Hides a constant, for which Grappler would make a copy of the function."""
    is_constant = tf.is_symbolic_tensor(tensor) and tensor.op.type == "Const"
    return tf.compat.v1.placeholder_with_default(tensor, tensor.shape) if is_constant else tensor


@_shared
def rows_of(_: tuple[()], maps: Sequence[Handles], keys: tf.Tensor) -> tf.Tensor:
    """Returns a row for each key, which is the key's if it has one."""
    directories = list(map(Directory, maps))
    for directory in directories:
        directory.index.refresh()
    return tf.cast(directories[0].index.find(keys), tf.int64)


@_shared
def completed(
    rules: Rules, maps: Sequence[Handles], keys: tf.Tensor, rows: tf.Tensor, values: tf.Tensor
) -> tf.Tensor:
    """Appends the status of each key to the values of `rows_of`.

    A key is `DUE` if this step would admit it, and then gets its initial values. The rows are checked after they have
    been read, because a parameter server may give one to another key at any time.
    """
    ids, *candidates = map(Directory, maps)
    is_known = ids.check(keys, rows).is_known
    due = positions_of(~is_known)
    if rules.eviction is None:
        due = tf.gather(due, positions_of(ids.has_room(tf.gather(keys, due))))
    if candidates:
        due = tf.gather(
            due, positions_of(candidates[0].find(tf.gather(keys, due)).counts + 1 >= rules.min_count)
        )
    initial = rules.initial_rows(tf.gather(keys, due), ids.totals()[0, Total.SEED])
    return tf.raw_ops.InplaceUpdate(
        x=tf.concat([values, tf.cast(is_known, values.dtype)[:, None] * KNOWN], 1),
        i=tf.cast(due, tf.int32),
        v=tf.pad(initial, [[0, 0], [0, 1]], constant_values=tf.constant(DUE, values.dtype)),
    )


@_shared
def updated(
    static: tuple[Rules, Sequence[tuple[tf.DType, float | None]]],
    maps: Sequence[Handles],
    variables: Sequence[tf.Tensor],
    keys: tf.Tensor,
    gradients: tf.Tensor,
    message: tf.Tensor,
) -> tuple[tf.Tensor, tf.Tensor, tf.Tensor]:
    """Counts a step with distinct keys, and admits those that are due.

    Args:
        static: The rules, and the dtype and initial value of each variable; None for the initial values of the row.
        maps: The maps.
        variables: The handles of the table and its slots.
        keys: The keys.
        gradients: The gradient of each key.
        message: The error if the keys are row numbers.

    Returns:
        The gradients of the keys that have a row, those rows, and whether a key was rejected.
    """
    (rules, initial_values), (ids, *candidates) = static, map(Directory, maps)
    before = ids.totals()

    def reset(admitted: tf.Tensor, rows: tf.Tensor) -> list[tf.Operation]:
        initial = rules.initial_rows(admitted, before[0, Total.SEED])
        values = [
            tf.cast(initial, dtype) if one is None else tf.constant(one, dtype)
            for dtype, one in initial_values
        ]
        return [
            tf.raw_ops.ResourceScatterUpdate(resource=handle, indices=rows, updates=value)
            for handle, value in zip(variables, values, strict=True)
        ]

    select = functools.partial(candidates[0].count_up_to, limit=rules.min_count) if candidates else None
    are_keys = tf.reduce_all(tf.not_equal(keys, keys_lib.EMPTY))
    with tf.control_dependencies([tf.raw_ops.Assert(condition=are_keys, data=[message])]):
        rows = ids.record(tf.identity(keys), rules.eviction, select, reset)
    kept = positions_of(rows >= 0)
    has_rejected = tf.reduce_any(ids.totals()[:, Total.REJECTIONS] > before[:, Total.REJECTIONS])
    return tf.gather(gradients, kept), tf.gather(rows, kept), has_rejected
