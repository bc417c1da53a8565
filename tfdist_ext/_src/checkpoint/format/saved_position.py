"""The record of a position in the input, as all releases have stored it."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

Plain = dict[str, Any]
REPLAY, ITERATOR = "replay", "iterator"
_STORED_IF_SET = ("description", "warning", "has_ended", "may_end")


@dataclasses.dataclass(frozen=True, kw_only=True)
class SavedPosition:
    """Where reading stands. A field that its release did not write has the default.

    Attributes:
        how: `REPLAY` or `ITERATOR`.
        description: The plain form of an `InputDescription`.
        num_opened: The number of passes that were opened.
        num_batches: The number of batches that were taken from the last pass.
        layout: How a distributed dataset divides the input, or None before the first pass.
        has_layout: False for release 0.1.0, which did not record it.
        seeding: The seed of the copy that training reads, and the number of passes before its first one.
        asked: For each pass, the number of batches that were requested. The end of the data counts as one.
        leases: The batches that workers of parameter servers have used, or None if they were read in order.
        variables_at_first_opening: The pipeline's variables when the first pass was opened.
        variables_at_opening: The same for the last pass.
        variables: Their current values.
        warning: What to log when reading continues.
        has_ended: Whether nothing is left of the last pass, although the input has changed.
        may_end: Whether the position can be beyond the end of the changed input.
    """

    how: str
    description: Plain | None = None
    num_opened: int
    num_batches: int
    layout: Plain | None = None
    has_layout: bool = True
    seeding: list[int] | None = None
    asked: Sequence[int] = ()
    leases: Plain | None = None
    variables_at_first_opening: Plain = dataclasses.field(default_factory=dict)
    variables_at_opening: Plain = dataclasses.field(default_factory=dict)
    variables: Plain = dataclasses.field(default_factory=dict)
    warning: str | None = None
    has_ended: bool = False
    may_end: bool = False

    @classmethod
    def parse(cls, plain: Plain) -> SavedPosition:
        """Reverses `to_plain`."""
        known = {field.name: plain[field.name] for field in dataclasses.fields(cls) if field.name in plain}
        return cls(**known, has_layout="layout" in plain)

    def to_plain(self) -> Plain:
        """Returns the record as plain data."""
        plain = {key: value for key, value in vars(self).items() if value or key not in _STORED_IF_SET}
        if not plain.pop("has_layout"):
            del plain["layout"]
        return plain

    @property
    def file_shards(self) -> int | None:
        """The number of workers that divided the files, if they did."""
        return (self.layout or {}).get("file_shards")

    @property
    def example_shards(self) -> Any:
        """How `shard_examples` divided the input, if it did."""
        return (self.layout or {}).get("example_shards")
