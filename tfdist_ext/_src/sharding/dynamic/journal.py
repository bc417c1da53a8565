"""Records recent calls of `assign` and `remove`, so that a restore can repeat them on the restored table."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

MAX_BYTES = 32 << 20
_BYTES_PER_EDIT = 4096


class Edit(NamedTuple):
    """One call.

    Attributes:
        digest: A checksum of its arguments.
        function: Takes the table and the arguments.
        arguments: The IDs, and the vectors of an assignment.
    """

    digest: int
    function: Callable[..., None]
    arguments: tuple[Any, ...]

    @property
    def is_removal(self) -> bool:
        """Whether it is a call of `remove`."""
        return len(self.arguments) == 1


@dataclasses.dataclass
class Journal:
    """The edits of one table. After `MAX_BYTES`, only the fact that there were some is kept."""

    edits: list[Edit] = dataclasses.field(default_factory=list)
    num_bytes: int = 0

    def add(self, digest: int, function: Callable[..., None], ids: Any, *vectors: np.ndarray) -> None:
        """Records a call with a tensor of IDs."""
        self.num_bytes += _BYTES_PER_EDIT + 8 * ids.shape.num_elements() + sum(one.nbytes for one in vectors)
        if self.num_bytes > MAX_BYTES:
            self.edits = []
        else:
            self.edits.append(Edit(digest, function, (ids, *map(np.array, vectors))))


def to_repeat(edits: list[Edit], known: list[int] | None) -> list[Edit]:
    """Returns the edits to apply when a new process trains a finished run further.

    An assignment that the saved run made too provides initial values, and must not reset trained rows. A removal has
    no effect on a new table, so it is always meant for the restored one, unless it prepares such an assignment.

    Args:
        edits: Those of this process.
        known: The digests of those that the saved run made before it trained, or None if they were not recorded.
    """
    initial = [not edit.is_removal and (known is None or edit.digest in known) for edit in edits]
    last = max((number for number, is_initial in enumerate(initial) if is_initial), default=-1)
    return [
        edit
        for number, edit in enumerate(edits)
        if number > last or (known is not None and edit.digest not in known)
    ]
