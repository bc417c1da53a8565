"""Records the tables of each weight of an `EmbeddingCollection`, which is stored as one tensor."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping

# The entry of a checkpoint's "paths". It exists only if the model has a collection.
STACKS = ".stacks"


@dataclasses.dataclass(frozen=True)
class Stack:
    """A weight that holds tables one after another on its first axis.

    Attributes:
        layer: The name of the collection.
        weight: The name of the weight, such as "embeddings".
        raw_ids: Whether the tables take raw IDs.
        tables: Their names.
        bounds: Where each begins, and the last ends.
    """

    layer: str
    weight: str
    raw_ids: bool
    tables: list[str]
    bounds: list[int]


def describe(stacks: Mapping[str, Stack]) -> dict[str, str]:
    """Returns the entries of "paths" for some stacks by key."""
    return {STACKS: json.dumps({key: vars(one) for key, one in stacks.items()})} if stacks else {}


def listed(paths: Mapping[str, str]) -> dict[str, Stack]:
    """Inverts `describe`."""
    return {key: Stack(**fields) for key, fields in json.loads(paths.get(STACKS, "{}")).items()}
