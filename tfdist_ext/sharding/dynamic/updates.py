"""Turns the summed gradient of a dynamic table from keys into rows, which is when its IDs are counted and admitted."""

from __future__ import annotations

import contextlib
import contextvars
import gc
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.sharding import slots
from tfdist_ext.sharding.dynamic.table import DynamicTable, table_of

# The tables whose gradients have rows, while an optimizer passes them to another one or to its base class.
_converted: contextvars.ContextVar[tuple[DynamicTable, ...]] = contextvars.ContextVar("converted", default=())
_optimizers: weakref.WeakKeyDictionary[DynamicTable, weakref.WeakSet[keras.Optimizer]] = (
    weakref.WeakKeyDictionary()
)


def to_rows(
    optimizer: keras.Optimizer, table: DynamicTable, gradients: Sequence[tf.IndexedSlices]
) -> list[tf.IndexedSlices]:
    """Updates the map of each addressable shard with the keys of its gradient, and returns the gradients by rows."""
    initial = [(slot, _initial_value(slot)) for slot in slots.row_slots(optimizer, table.variable)]
    if initial and table.rules.eviction is not None:
        _warn_of_other_slots(optimizer, table)
    with compat.no_recording():
        return [
            shard.update(gradient, initial) for shard, gradient in zip(table.shards, gradients, strict=True)
        ]


@contextlib.contextmanager
def converting(
    optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Sequence[Any]
) -> Iterator[list[Any]]:
    """Yields the gradients with rows in place of keys. Each is that of the only addressable shard."""
    gradients, converted = list(gradients), _converted.get()
    for position, (gradient, variable) in enumerate(zip(gradients, variables, strict=False)):
        if (table := table_of(variable)) is not None and gradient is not None and table not in converted:
            table.check_gradient(gradient)
            gradients[position] = to_rows(optimizer, table, [gradient])[0]
            converted += (table,)
    token = _converted.set(converted)
    try:
        yield gradients
    finally:
        _converted.reset(token)


def _warn_of_other_slots(optimizer: keras.Optimizer, table: DynamicTable) -> None:
    known = _optimizers.setdefault(table, weakref.WeakSet())
    if optimizer in known:
        return
    if known:
        gc.collect()  # Frees an optimizer that `compile` has replaced.
    if known:
        logging.warning(
            "`%s` is trained by `%s`, and was by `%s`. An optimizer resets only its own slots when it admits an ID. If "
            "both remain in use, new IDs inherit the slots of evicted ones: train the table with one optimizer.",
            *(table.name, optimizer.name, next(iter(known)).name),
        )
    known.add(optimizer)


def _initial_value(slot: keras.Variable) -> float | None:
    if slot.name.endswith("_average"):  # That of `use_ema`.
        return None
    if (value := compat.initial_constant(slot)) is None:
        raise NotImplementedError(
            f"The slot `{slot.path}` must be initialized with a scalar constant, to which a `DynamicEmbedding` resets "
            "it when a row gets a new ID."
        )
    return value
