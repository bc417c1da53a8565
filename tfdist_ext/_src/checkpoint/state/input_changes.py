"""Decides where reading continues when the input differs from that of a checkpoint. No example is ever skipped."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

BATCH_SIZE, FILES, DATA, LENGTH, VALUES = "batch size", "files", "data", "length", "values"
# Tensors of the same shapes count as corrected, not replaced, if this share of the sampled examples is unchanged.
_UNCHANGED_SHARE = 7 / 8


class Batching(NamedTuple):
    """How a pipeline groups a sequence of examples.

    Attributes:
        size: Examples per batch.
        period: The number of examples after which batching starts over, as in `batch(...).repeat()`, or None.
        drops_remainder: Whether the partial batch at the end of a period is dropped.
    """

    size: int
    period: int | None
    drops_remainder: bool

    @property
    def batches_per_period(self) -> int:
        """The number of batches in a period; 0 if there are no periods."""
        return ((self.period or 0) + (0 if self.drops_remainder else self.size - 1)) // self.size

    def converted(self, num_batches: int, other: Batching) -> tuple[int, int]:
        """Returns how many batches of `other` fit into the first `num_batches`, and how many examples are left over.

        Example:
            >>> Batching(8, None, False).converted(3, Batching(5, None, False))
            (4, 4)
            >>> Batching(8, 20, False).converted(4, Batching(4, 20, False))
            (7, 0)
        """
        periods, rest = (
            divmod(num_batches, self.batches_per_period) if self.batches_per_period else (0, num_batches)
        )
        whole, left_over = divmod(rest * self.size, other.size)
        return periods * other.batches_per_period + whole, left_over


@dataclasses.dataclass(frozen=True, kw_only=True)
class InputDescription:
    """What determines the examples of each batch.

    Attributes:
        batch_sizes: Of each `batch` transformation, the last one first.
        batching: The last of them, if positions can be converted to another size.
        lengths: The cardinality of each pipeline.
        seeds: Of the shuffles.
        num_files: The number of file names.
        files: A fingerprint of the files.
        data: A fingerprint of the ranges, of the shapes of the source tensors, and of tensors that functions capture.
        values: A fingerprint of the source tensors.
        examples: For each source tensor, the fingerprints of a few evenly spaced examples.
        transformations: A fingerprint of the transformations that select and order examples.
        float_lists: A fingerprint of the lists of floats in these transformations. It is empty, and not saved, if
            they have none; earlier releases never saved it.
        is_opaque: Whether the examples also depend on something that cannot be inspected, such as a generator.
        has_unread_files: Whether a file is known only by its name, as a remote one is. It is not saved.
    """

    batch_sizes: list[int]
    batching: Batching | None
    lengths: list[int]
    seeds: list[int]
    num_files: int
    files: str
    data: str
    values: str
    examples: list[list[str]]
    transformations: str
    float_lists: str = ""
    is_opaque: bool
    has_unread_files: bool = False

    def to_plain(self) -> dict[str, Any]:
        """Returns the description as plain data."""
        fields = {name: value for name, value in vars(self).items() if name != "has_unread_files"}
        if not self.float_lists:
            del fields["float_lists"]
        return {**fields, "batching": self.batching and list(self.batching)}

    @classmethod
    def from_plain(cls, fields: Mapping[str, Any]) -> InputDescription:
        """Reverses `to_plain`."""
        return cls(**{**fields, "batching": fields["batching"] and Batching(*fields["batching"])})

    def changes_since(self, saved: InputDescription) -> dict[str, str]:
        """Returns a phrase for each part that differs from `saved`."""
        changes = {}
        if self.batch_sizes != saved.batch_sizes:
            changes[BATCH_SIZE] = f"the batch size ({_change(saved.batch_sizes, self.batch_sizes)})"
        elif self.lengths != saved.lengths and min(self.lengths + saved.lengths) >= 0:
            changes[LENGTH] = f"the length ({_change(saved.lengths, self.lengths)} batches)"
        if self.files != saved.files:
            changes[FILES] = f"the files ({saved.num_files} before, {self.num_files} now)"
        if self.data != saved.data or any(map(_is_replaced, self.examples, saved.examples)):
            changes[DATA] = "the data"
        elif self.values != saved.values:
            changes[VALUES] = "the values of a few examples"
        if self.seeds != saved.seeds:
            changes["seed"] = "the shuffle seed"
        is_same = self.transformations == saved.transformations and saved.float_lists in (
            "",
            self.float_lists,
        )
        if not is_same or self.batch_sizes[1:] != saved.batch_sizes[1:]:
            changes["transformations"] = "the transformations that select or order examples"
        return changes


@dataclasses.dataclass(frozen=True, kw_only=True)
class InputIdentity:
    """What distinguishes the inputs of two calls of `fit` in one process. It also covers preprocessing.

    Attributes:
        contents: A fingerprint of the sources, and of all transformations and functions.
        opaque_parts: References to the parts whose output cannot be inspected, such as generators.
        circumstances: A fingerprint of what may or may not change the examples: seeds, batch sizes, variables and the
            modification times of files. None if the input also depends on something unknown.
    """

    contents: str
    opaque_parts: list[object]
    circumstances: str | None

    def differs_from(self, earlier: InputIdentity) -> bool | None:
        """Returns whether this is other data, or None if that cannot be decided."""
        if self.contents != earlier.contents or self.opaque_parts != earlier.opaque_parts:
            return True
        return None if self.circumstances is None or self.circumstances != earlier.circumstances else False


class Continuation(NamedTuple):
    """Where reading continues.

    Attributes:
        num_batches: Batches of the interrupted pass to skip, or None to start a new pass.
        first_step: The first step of the epoch.
        warning: What to tell the user, or None.
    """

    num_batches: int | None
    first_step: int
    warning: str | None = None


def continuation(
    changes: Mapping[str, str], batchings: tuple[Batching, Batching] | None, num_batches: int, first_step: int
) -> Continuation:
    """Decides how to continue an interrupted pass over changed input.

    Args:
        changes: See `InputDescription.changes_since`.
        batchings: The saved and the current batching, if the pass yields the same examples under both.
        num_batches: The number of leading batches of the pass that were trained on.
        first_step: Steps that the epoch had completed.
    """
    changed = f"The input has changed since the checkpoint: {', '.join(changes.values())}."
    if set(changes) == {BATCH_SIZE} and batchings is not None:
        saved, current = batchings
        converted, repeated = saved.converted(num_batches, current)
        warning = (
            f"{changed} Training resumes at the preceding batch boundary, and repeats {repeated} examples."
        )
        return Continuation(converted, first_step * saved.size // current.size, warning if repeated else None)
    if first_step:
        warning = f"{changed} The interrupted epoch starts over, so some examples may be trained on twice."
        return Continuation(None, 0, warning)
    if not num_batches or set(changes) <= {FILES, DATA, LENGTH, VALUES}:
        return Continuation(None, 0)
    return Continuation(
        None, 0, f"{changed} The dataset is read from its start, so some examples may repeat."
    )


def num_leading_batches(leases: Mapping[str, Any]) -> int:
    """Returns how many of the first batches were all used by workers that read every n-th batch."""
    shards = leases["shards"]
    unread = [*((number, shard["position"]) for number, shard in enumerate(shards)), *leases["pending"]]
    return min(position * len(shards) + number for number, position in unread)


def _is_replaced(examples: Sequence[str], saved: Sequence[str]) -> bool:
    return sum(one == other for one, other in zip(examples, saved, strict=True)) < _UNCHANGED_SHARE * len(
        saved
    )


def _change(before: Sequence[int], now: Sequence[int]) -> str:
    first, second = ("/".join(map(str, dict.fromkeys(values))) or "unknown" for values in (before, now))
    return f"from {first} to {second}"
