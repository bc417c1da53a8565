"""Decides which tables form a stack, and prepares their updates together."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import keras

from tfdist_ext._src.sharding.stacking import grouped
from tfdist_ext._src.sharding.storage.base import Gradient, Storage


def stacks_among(tables: Sequence[Storage], kinds: Sequence[Hashable] | None = None) -> list[list[int]]:
    """Returns the positions of the tables in each stack. Tables of different `kinds` are in different stacks."""
    keys = [table.stack_key for table in tables]
    stacks = grouped(keys if kinds is None else zip(keys, kinds, strict=True))
    return [sorted(same, key=lambda index: tables[index].stack_order) for same in stacks]


def to_rows(
    optimizer: keras.Optimizer, storages: Sequence[Storage], gradients: Sequence[Sequence[Gradient]]
) -> list[list[Gradient]]:
    """Like `Storage.to_rows`, for different variables with storages of any class."""
    results: dict[int, list[Gradient]] = {}
    for same in grouped(map(type, storages)):
        own = storages[same[0]].to_rows(optimizer, [storages[i] for i in same], [gradients[i] for i in same])
        results.update(zip(same, own, strict=True))
    return [results[index] for index in range(len(storages))]
