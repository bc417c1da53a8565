"""Decides when a checkpoint is incremental, and which checkpoints the incremental ones keep alive.

A chain is a full checkpoint and the incremental ones that build on it. The manifest of each names all earlier links.
"""

from __future__ import annotations

from collections.abc import Sequence

from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord, newest_first

# Bounds the files that a restore opens, and the progress that one damaged file can cost.
MAX_INCREMENTS = 32


def is_worthwhile(num_bytes: int, full_bytes: int, earlier_bytes: Sequence[int]) -> bool:
    """Returns whether to extend a chain instead of writing a full checkpoint.

    A restore then never reads more than twice the full checkpoint.

    Args:
        num_bytes: The size of the incremental checkpoint.
        full_bytes: The size of a full one.
        earlier_bytes: The sizes of the incremental checkpoints that the chain has.

    Example:
        >>> is_worthwhile(30, 100, [30, 30]), is_worthwhile(30, 100, [30, 30, 30]), is_worthwhile(60, 100, [])
        (True, False, False)
    """
    is_small = 2 * num_bytes <= full_bytes and num_bytes + sum(earlier_bytes) <= full_bytes
    return is_small and len(earlier_bytes) < MAX_INCREMENTS


def needed_by(records: Sequence[CheckpointRecord]) -> set[str]:
    """Returns the names of the checkpoints on which some others build."""
    return {name for record in records for name in record.bases}


def replaced(new: CheckpointRecord, records: Sequence[CheckpointRecord]) -> list[CheckpointRecord]:
    """Returns the checkpoints that a new one of the same step makes obsolete, and on which no other builds."""
    ordered, needed = newest_first([new, *records]), {new.name} | needed_by([new, *records])
    return [one for one in ordered[ordered.index(new) :] if new.replaces(one) and one.name not in needed]


def newest_finite(records: Sequence[CheckpointRecord]) -> CheckpointRecord | None:
    """Returns the newest checkpoint whose chain has not diverged."""
    diverged = {record.name for record in records if record.has_diverged}
    return next((one for one in newest_first(records) if diverged.isdisjoint([one.name, *one.bases])), None)


def expired(records: Sequence[CheckpointRecord], kept_steps: set[int]) -> list[CheckpointRecord]:
    """Returns the readable checkpoints to delete, in an order that breaks no chain if it is interrupted.

    Keeping several steps is meant to survive one damaged file. If they all build on the same full checkpoint, another
    full one therefore stays too. So does the newest checkpoint from before a run diverged.
    """
    ordered = newest_first(records)
    kept = [record for record in ordered if record.step in kept_steps]
    if (finite := newest_finite(ordered)) is not None and finite is not ordered[0]:
        kept.append(finite)
    names = {record.name for record in kept} | needed_by(kept)
    full = [record.name for record in ordered if not record.bases]
    if len({record.step for record in kept}) > 1 and len(names.intersection(full)) < 2:
        names.update([name for name in full if name not in names][:1])
    return [record for record in ordered if record.name not in names]


def bases_first(records: Sequence[CheckpointRecord]) -> list[CheckpointRecord]:
    """Orders readable checkpoints from the newest to the oldest, except that each follows its bases."""
    by_name = {record.name: record for record in newest_first(records)}
    names = [name for record in by_name.values() for name in (*record.bases, record.name)]
    return [by_name[name] for name in dict.fromkeys(names) if name in by_name]
