"""How does a directory of checkpoints look on a screen, and as JSON? Pure."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext._src.base import plain_text
from tfdist_ext._src.base.strict_json import float_to_json
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord, Manifest, TensorRecord
from tfdist_ext._src.checkpoint.format.stacks import Stack

_AGES = ((86_400, "days"), (3_600, "h"), (60, "min"), (1, "s"))
_HEADINGS = ("step", "epoch/batch", "age", "size", "state", "metrics")


@dataclasses.dataclass(frozen=True)
class Inspected:
    """A checkpoint and what was found out about it.

    Attributes:
        record: The checkpoint.
        problem: What is wrong with it, as one sentence; None if nothing is.
        verified: Whether the tensors were read too.
        stacks: The weights of its collections by key, if details were requested.
    """

    record: CheckpointRecord
    problem: str | None
    verified: bool
    stacks: Mapping[str, Stack] = dataclasses.field(default_factory=dict)

    @property
    def tables(self) -> list[dict[str, Any]]:
        """The tables of its collections, and where their rows are stored."""
        return [
            {
                "name": f"{one.layer}/{name}",
                "raw_ids": one.raw_ids,
                "tensor": key,
                "start": start,
                "rows": stop - start,
            }
            for key, one in self.stacks.items()
            if one.weight == "embeddings"
            for name, (start, stop) in zip(one.tables, itertools.pairwise(one.bounds), strict=True)
        ]

    @property
    def state(self) -> str:
        """In one word: `intact` is said only of what was read in full."""
        if self.problem is not None:
            return "PROBLEM"
        return "intact" if self.verified else "complete"


def overview(found: Sequence[Inspected], now_unix_seconds: float) -> list[str]:
    """Lists checkpoints.

    Args:
        found: The checkpoints, the oldest first.
        now_unix_seconds: The time.

    Returns:
        Lines: a table, problems below their checkpoint, and a summary.
    """
    return [*_table(found, now_unix_seconds), "", *_summary(found)]


def details(one: Inspected, now_unix_seconds: float) -> list[str]:
    """Describes a checkpoint.

    Args:
        one: The checkpoint.
        now_unix_seconds: The time.

    Returns:
        Lines: what it is, its pieces, its tensors and where it came from.
    """
    lines = [*_table([one], now_unix_seconds), "", f"Folder: {one.record.path}"]
    manifest = one.record.manifest
    if manifest is None:
        return lines
    return [
        *lines,
        *([f"Builds on: {', '.join(manifest.bases)}"] if manifest.bases else []),
        f"Made by: {_pairs(manifest.fingerprint)}; {_pairs(manifest.cluster)}",
        f"Input position: {_pairs(manifest.input) if manifest.input else 'not kept'}",
        "",
        *_pieces(manifest),
        "",
        *_tensors(manifest.tensors),
        *_tables_of_collections(one.tables),
    ]


def as_json(one: Inspected, now_unix_seconds: float, *, with_details: bool) -> dict[str, Any]:
    """Describes a checkpoint for a program.

    Args:
        one: The checkpoint.
        now_unix_seconds: The time.
        with_details: Whether to add all that the manifest says.

    Returns:
        Plain values; metrics that are not finite are texts, as in the manifest.
    """
    record, manifest = one.record, one.record.manifest
    fields: dict[str, Any] = {
        "step": record.step,
        "path": record.path,
        "problem": one.problem,
        "verified": one.verified,
        "num_bytes": record.num_bytes,
    }
    if manifest is not None:
        fields |= {
            "epoch": manifest.epoch,
            "batch": manifest.batch,
            "bases": list(manifest.bases),
            "age_seconds": now_unix_seconds - manifest.created_unix_seconds,
            "metrics": {name: float_to_json(value) for name, value in manifest.metrics.items()},
        }
        if with_details:
            fields = {**dataclasses.asdict(manifest), **fields}
            fields["tensors"] = [
                {**dataclasses.asdict(tensor), "num_bytes": tensor.num_bytes} for tensor in manifest.tensors
            ]
            fields["tables"] = one.tables
    return fields


def age_text(seconds: float) -> str:
    """Writes an age.

    Args:
        seconds: The age; clocks of two machines may make it negative.

    Returns:
        A whole number of the largest unit of which there are at least two.

    Example:
        >>> age_text(90), age_text(7_300), age_text(400_000)
        ('90 s', '2 h', '4 days')
    """
    seconds = max(0.0, seconds)
    unit, name = next((pair for pair in _AGES if seconds >= 2 * pair[0]), _AGES[-1])
    return f"{math.floor(seconds / unit)} {name}"


def _table(found: Sequence[Inspected], now_unix_seconds: float) -> list[str]:
    cells = [_cells(one, now_unix_seconds) for one in found]
    head, *rows = plain_text.table([_HEADINGS, *cells], ">>>><")
    lines = [head]
    for one, row in zip(found, rows, strict=True):
        lines.append(row)
        if one.problem is not None:
            lines.append(f"  PROBLEM: {one.problem}")
    return lines


def _cells(one: Inspected, now_unix_seconds: float) -> tuple[str, ...]:
    manifest = one.record.manifest
    if manifest is None:
        return (str(one.record.step), "?", "?", "?", one.state, "")
    return (
        str(manifest.step),
        f"{manifest.epoch}/{manifest.batch}",
        age_text(now_unix_seconds - manifest.created_unix_seconds),
        "+" * bool(manifest.bases) + plain_text.size(manifest.num_bytes),
        one.state,
        ", ".join(f"{name}={value:.4g}" for name, value in manifest.metrics.items()),
    )


def _summary(found: Sequence[Inspected]) -> list[str]:
    whole = [one for one in found if one.problem is None]
    total = plain_text.size(sum(one.record.num_bytes for one in found))
    count = f"{len(found)} checkpoint{'s' if len(found) != 1 else ''}, {total}."
    newest = (
        f"Step {whole[-1].record.step} is the newest without a problem." if whole else "None can be used."
    )
    lines = [f"{count} {newest}"]
    if any(one.record.bases for one in found):
        lines.append("+: incremental; it needs the earlier checkpoints that `--step` lists.")
    if any(one.state == "complete" for one in found):
        lines.append(
            "complete: every file exists and has the expected size; `--verify` reads the tensors too and compares "
            "checksums."
        )
    return lines


def _pieces(manifest: Manifest) -> list[str]:
    width = max((len(piece.name) for piece in manifest.pieces), default=0)
    lines = [
        f"  {piece.name:<{width}}  {'captured' if piece.captured else 'NOT CAPTURED'}"
        f"{': ' if piece.reason else ''}{piece.reason}"
        for piece in manifest.pieces
    ]
    return [f"{len(lines)} pieces:", *lines]


def _tensors(tensors: Sequence[TensorRecord]) -> list[str]:
    width = max((len(tensor.name) for tensor in tensors), default=0)
    total = plain_text.size(sum(tensor.num_bytes or 0 for tensor in tensors))
    return [
        f"{len(tensors)} tensors, {total}:",
        *(
            f"  {tensor.name:<{width}}  {tensor.dtype} {list(tensor.shape)}"
            f"{'' if tensor.num_bytes is None else '  ' + plain_text.size(tensor.num_bytes)}"
            for tensor in tensors
        ),
    ]


def _tables_of_collections(tables: Sequence[Mapping[str, Any]]) -> list[str]:
    width = max((len(one["name"]) for one in tables), default=0)
    lines = [
        f"  {one['name']:<{width}}  {one['rows']} rows{' for raw IDs' * one['raw_ids']}, "
        f"from row {one['start']} of {one['tensor']}"
        for one in tables
    ]
    return ["", "Tables of collections:", *lines] if lines else []


def _pairs(table: Mapping[str, Any]) -> str:
    return ", ".join(f"{name} {_words(value)}" for name, value in table.items()) or "unknown"


def _words(value: Any) -> str:
    return " ".join(map(str, value)) if isinstance(value, list) else str(value)
