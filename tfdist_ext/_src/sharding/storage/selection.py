"""Finds the storage of a variable."""

from __future__ import annotations

from collections.abc import Iterable

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.dynamic.table import table_of
from tfdist_ext._src.sharding.storage.base import Storage
from tfdist_ext._src.sharding.storage.by_keys import ByKeys, KeysOverWorkers
from tfdist_ext._src.sharding.storage.by_rows import RowsOnServers
from tfdist_ext._src.sharding.storage.over_workers import WorkerShards
from tfdist_ext._src.sharding.storage.sharded_slots import ShardedSlots, plans


def storage_of(variable: object) -> Storage:
    """Returns the storage of a Keras variable or of its value. Any other object counts as whole."""
    value = compat.stored(variable) if isinstance(variable, keras.Variable) else variable
    if (table := table_of(variable)) is not None:
        return (KeysOverWorkers if isinstance(value, WorkerShards) else ByKeys)(variable, value, table)
    if isinstance(value, WorkerShards):
        return value.storage_class(variable, value)
    return (RowsOnServers if isinstance(value, compat.ShardedVariable) else Storage)(variable, value)


def storages_of(variables: Iterable[object], optimizer: keras.Optimizer | None) -> list[Storage]:
    """Like `storage_of`, for variables that an optimizer updates. It may divide their updates further."""
    inners = [] if optimizer is None else compat.innermost_optimizers(optimizer)
    plan = {key: assignment for inner in inners for key, assignment in plans.get(inner, {}).items()}
    return [ShardedSlots(storage_of(v), plan[id(v)]) if id(v) in plan else storage_of(v) for v in variables]
