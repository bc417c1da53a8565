"""Selects the tables of ordinary embedding layers that `shard_tables` shards by rows."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.initial_values import InitialValue

MIN_TABLE_BYTES = 1 << 20


def candidate(arguments: Mapping[str, Any]) -> InitialValue | None:
    """Returns the initial value among the arguments of a new variable, if that is a large table without a layout."""
    initial = arguments.get("initial_value")
    if not isinstance(initial, InitialValue) or initial.partitioned is not None:
        return None
    if initial.table is not None and (initial.table.over_workers or initial.table.partitions is not None):
        return None
    is_table = arguments.get("name") == "embeddings" and len(initial.shape) == 2 and initial.dtype.is_floating
    return initial if is_table and math.prod(initial.shape) * initial.dtype.size >= MIN_TABLE_BYTES else None


def obstacle(initial: InitialValue) -> str:
    """Returns why every step would need all rows of the table that is being created, or an empty string."""
    pending = {variable.path: variable for variable in reversed(compat.uninitialized_variables())}
    if (table := pending.get(initial.path)) is not None:
        has_lora = initial.path.removesuffix("embeddings") + "lora_embeddings_a" in pending
        found = table.regularizer, table.constraint, has_lora
    elif isinstance(layer := compat.name_scope_caller(), keras.layers.Embedding):
        found = layer.embeddings_regularizer, layer.embeddings_constraint, layer.lora_rank
    else:
        return "its layer is not a `keras.layers.Embedding`"
    reasons = zip(("its regularizer", "its constraint", "LoRA"), found, strict=True)
    return next((f"{name} reads all rows in every step" for name, applies in reasons if applies), "")
