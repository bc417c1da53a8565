"""Reduces a save to the rows that changed since the checkpoint that this process last saved or restored."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import errors
from tfdist_ext._src.checkpoint.format import chains
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext._src.checkpoint.tensors.entries import Entry
from tfdist_ext._src.checkpoint.tensors.row_changes import Place, Scanned, Scanner, place_of
from tfdist_ext._src.checkpoint.tensors.snapshot import Snapshot
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.checkpoint.workers.save_part import SHARED, Part, text_of


class Reduced(NamedTuple):
    """What one save writes.

    Attributes:
        part: The part of this worker.
        bases: The checkpoints on which it builds, oldest first; none if it is full.
        committed: To be called with the checkpoint's name after its commit.
    """

    part: Part
    bases: tuple[str, ...] = ()
    committed: Callable[[str], None] = lambda name: None


class FullSaves:
    """Writes everything in each save."""

    def forget(self) -> None:
        """Notes that a restore begins, perhaps because the latest checkpoint is damaged."""

    def restored(self, name: str, entries: Callable[[], Sequence[Entry]]) -> None:
        """Notes that some variables now equal those of a checkpoint."""

    def reduce(self, part: Part) -> Reduced:
        """Returns what to write. Runs on every worker, between two steps."""
        return Reduced(part)


class IncrementalSaves(FullSaves):
    """Remembers the fingerprints of one checkpoint, the base of the next.

    They describe the checkpoint and not the variables, so nothing that happens to the variables invalidates them.
    Whenever the base is in doubt, the save is full.

    Args:
        directory: The checkpoints.
        participants: The workers that save together.
    """

    def __init__(self, directory: Directory, participants: Participants):
        self._directory, self._participants = directory, participants
        self._scanner = Scanner()
        self._base: str | None = None
        self._fingerprints: dict[Place, tf.Tensor] = {}
        self._vocabularies: set[str] = set()

    def forget(self) -> None:
        """See `FullSaves`."""
        self._base, self._fingerprints, self._vocabularies = None, {}, set()

    def restored(self, name: str, entries: Callable[[], Sequence[Entry]]) -> None:
        """See `FullSaves`."""
        if (scanned := self._scan(entries)) is not None:
            self._base, self._fingerprints = name, {one.place: one.fingerprints for one in scanned}

    def reduce(self, part: Part) -> Reduced:
        """See `FullSaves`."""
        entries = [] if part.shared is None else part.shared.entries
        scanned = self._scan(lambda: entries) if part.problem is None else None
        reports = self._participants.gather(self._report(part, scanned), "changed rows", stream="commit")
        if scanned is None or None in reports:
            self.forget()
            return Reduced(part)
        fingerprints = {one.place: one.fingerprints for one in scanned}
        vocabularies = set() if part.adapted is None else set(part.adapted.specs())

        def committed(name: str) -> None:
            self._base, self._fingerprints, self._vocabularies = name, fingerprints, vocabularies

        bases = _bases_of(reports)
        if not bases or part.shared is None:
            return Reduced(part, bases, committed)
        whole = {key for report in reports for key in report["unknown"]}
        kept = [entry for entry in entries if entry.key in whole or place_of(entry) is None]
        try:
            kept += [piece for one in scanned if one.place.key not in whole for piece in one.pieces()]
        except Exception as error:  # Reported to all workers when they have written.
            return Reduced(dataclasses.replace(part, problem=text_of(error)))
        adapted = None if vocabularies == self._vocabularies else part.adapted
        part = dataclasses.replace(part, shared=Snapshot(kept, part.shared.graph), adapted=adapted)
        return Reduced(part, bases, committed)

    def _scan(self, entries: Callable[[], Sequence[Entry]]) -> list[Scanned] | None:
        try:
            return self._scanner.scan(entries(), self._fingerprints)
        except Exception as error:  # The other workers are waiting.
            logging.warning(
                "Changed rows cannot be tracked, so a full checkpoint follows: %s", text_of(error)
            )
            return None

    def _report(self, part: Part, scanned: Sequence[Scanned] | None) -> dict[str, Any] | None:
        if scanned is None:
            return None
        return {
            "base": self._base,
            "chain": self._chain() if self._participants.index == 0 else None,
            "unknown": sorted({one.place.key for one in scanned if one.changed is None}),
            "full_bytes": part.num_bytes,
            "num_bytes": part.num_bytes - sum(one.entry.num_bytes - one.changed_bytes for one in scanned),
        }

    def _chain(self) -> list[tuple[str, int]] | None:
        """Returns the name and size of each link up to the base, or None if one may be unusable."""
        if self._base is None:
            return None
        try:
            records = {record.name: record for record in self._directory.records()}
            base = records.get(self._base)
            is_listed = base is not None and records.keys() >= set(base.bases)
            problem = (
                self._directory.look(base) if base and is_listed else "It or one of its bases is missing."
            )
        except errors.CheckpointError as error:
            base, problem = None, str(error)
        if base is None or problem is not None:
            logging.warning(
                "Writing a full checkpoint, because %s cannot be the base of an incremental one: %s",
                self._base,
                problem,
            )
            return None
        return [(name, _variable_bytes(records[name])) for name in (*base.bases, base.name)]


def _variable_bytes(record: CheckpointRecord) -> int:
    files = () if record.manifest is None else record.manifest.files
    return sum(file.num_bytes for file in files if file.name.startswith(f"{SHARED}.data"))


def _bases_of(reports: Sequence[Mapping[str, Any]]) -> tuple[str, ...]:
    """Returns the chain to extend, given the reports of all workers; none if the save is full."""
    chain = reports[0]["chain"]
    if chain is None or len({report["base"] for report in reports}) > 1:
        return ()
    names, sizes = zip(*chain, strict=True)
    num_bytes, full_bytes = (
        sum(report[field] for report in reports) for field in ("num_bytes", "full_bytes")
    )
    return names if chains.is_worthwhile(num_bytes, full_bytes, sizes[1:]) else ()
