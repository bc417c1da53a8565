"""What is done behind training: writing, collecting what all have written, the commit, and throwing away.

Every worker does this for the same save, in the same order; where one fails, all learn of it, and the draft is gone.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import os
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import errors, events, package
from tfdist_ext._src.checkpoint import failed_runs
from tfdist_ext._src.checkpoint.copies.disk import SEQUENCE, next_sequence
from tfdist_ext._src.checkpoint.copies.second_copy import SecondCopy
from tfdist_ext._src.checkpoint.format import chains, layout, owner_lock
from tfdist_ext._src.checkpoint.format.bundle_index import bundle_slices
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.format.draft import Draft
from tfdist_ext._src.checkpoint.format.manifest import (
    DIVERGED,
    FORMAT_VERSION,
    INCREMENTAL_FORMAT_VERSION,
    FileRecord,
    Manifest,
    Piece,
    TensorRecord,
)
from tfdist_ext._src.checkpoint.format.saved_state import python_file
from tfdist_ext._src.checkpoint.policies.keep_policies import KeepPolicy
from tfdist_ext._src.checkpoint.tensors import server_tensors
from tfdist_ext._src.checkpoint.tensors.snapshot import Snapshot
from tfdist_ext._src.checkpoint.workers import relay
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.checkpoint.workers.save_part import SHARED, Part, shards_prefix, text_of

# How TensorFlow calls what the system says of a disk that is full, or may not be written to.
_SYSTEM_ERRORS = {
    tf.errors.ResourceExhaustedError: errno.ENOSPC,
    tf.errors.PermissionDeniedError: errno.EACCES,
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class SaveJob:
    """One save.

    Attributes:
        part: Of this worker.
        manifest: As far as it is known before writing; the chief's counts.
        attempt: Token that all workers share.
        directory: `Directory` that gets the checkpoint.
        directory_is_shared: Whether all workers see it. If not, the chief writes everybody's part.
        participants: `Participants`, the processes that save together.
        second_copy: Follows the directory after the commit.
        keep: What to keep.
        trained_keys: The keys of the variables that must be finite.
        is_first: Whether this job has saved nothing before: what earlier ones left half done is then removed.
        committed: Called after the commit.
        done: Called with the seconds it took, after the commit.
    """

    part: Part
    manifest: Manifest
    attempt: str
    directory: Directory
    directory_is_shared: bool
    participants: Participants
    second_copy: SecondCopy
    keep: KeepPolicy
    trained_keys: Sequence[str]
    is_first: bool
    committed: Callable[[], None]
    done: Callable[[float], None]

    def run(self) -> None:
        """Writes and commits.

        Raises:
            CheckpointError: Some worker could not; all raise it, and the draft is gone.
        """
        started = time.monotonic()
        with contextlib.ExitStack() as cleanup:
            written, error = None, self.part.problem
            if error is None:
                written, error = self._try(self._write if self._writes else lambda: self._stage(cleanup))
            report = {"files": [], "staged": {}, "folder": "", **(written or {})}
            folder = report.pop("folder")
            if error is None and (self.part.spans_workers or self.participants.index == 0):
                report[DIVERGED], error = self._try(
                    lambda: failed_runs.has_diverged(self.part.shared, self.trained_keys)
                )
            reports = self._gather({**report, "error": error, "part": self._to_send()}, "written")
            problem = _first_problem(self.participants.task_names, reports) or self._relay(reports, folder)
        path = None
        if self.participants.index == 0:
            if problem is None:
                path, problem = self._try(lambda: self._commit(reports))
            if problem is not None:
                with contextlib.suppress(errors.CheckpointError):
                    self.directory.begin(self.manifest.step, self.attempt).abandon()
        (outcome, *_) = self._gather({"path": path, "error": problem}, "committed")
        if outcome["error"] is not None:
            events.emit(
                "checkpoint_failed",
                step=self.manifest.step,
                path=self.directory.path,
                reason=outcome["error"],
            )
            raise errors.CheckpointError(
                f"Step {self.manifest.step} was not saved: {outcome['error']}", path=self.directory.path
            )
        seconds = time.monotonic() - started
        self.committed()
        self.done(seconds)
        events.emit(
            "checkpoint_committed", step=self.manifest.step, path=outcome["path"], seconds=seconds,
            num_bytes=0 if self.part.shared is None else self.part.shared.num_bytes,
        )  # fmt: skip
        self.second_copy.update()

    def _gather(self, value: Any, name: str) -> list[Any]:
        return self.participants.gather(
            value, f"checkpoint of step {self.manifest.step} {name}", stream="commit"
        )

    def _try(self, action: Callable[[], Any]) -> tuple[Any, str | None]:
        """Returns what an action returned, or what went wrong, whatever it is: the others wait for either."""
        try:
            return action(), None
        except Exception as error:  # noqa: BLE001 - raised on all workers
            logging.exception("Step %d could not be saved.", self.manifest.step)
            return None, text_of(error)

    @property
    def _writes(self) -> bool:
        return self.directory_is_shared or self.participants.index == 0

    def _to_send(self) -> dict[str, Any] | None:
        if self._writes:
            return None
        bundles = self.part.bundles(self.participants.index)
        return {
            "python": self.part.python,
            "bundles": {prefix: snapshot.as_plain() for prefix, snapshot in bundles.items()},
        }

    def _stage(self, cleanup: contextlib.ExitStack) -> dict[str, Any]:
        """Writes this worker's shards to a temporary folder, from which they are relayed to the chief."""
        if self.part.shared is None:
            return {}
        if not self.part.spans_workers:  # This worker keeps the second copy.
            name = layout.folder_name(layout.COMMITTED, self.manifest.step, self.attempt)
            self.second_copy.write_replica(self.directory.path, name, self.part.shared)
            return {}
        folder = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="checkpoint-"))
        self.part.shared.write(os.path.join(folder, shards_prefix(self.participants.index)))
        return {"folder": folder, "staged": relay.file_sizes(folder)}

    def _relay(self, reports: Sequence[Mapping[str, Any]], folder: str) -> str | None:
        """Copies the staged files into the chief's draft, and returns this worker's first problem."""
        problem = None
        for worker, report in enumerate(reports):
            try:
                relay.copy_files(
                    self.participants, report["staged"], folder, source=worker, targets=[0], stream="commit"
                )
            except errors.CollectiveError:
                raise
            except OSError as error:
                name = self.participants.task_names[worker]
                problem = problem or f"The shards of {name} could not be copied to the chief: {error}"
        return problem

    def _write(self) -> dict[str, Any]:
        if self.is_first and self.participants.index == 0:
            # Not when restoring: an evaluator restores beside a job that is writing.
            self.directory.sweep(older_than_seconds=0.0, keep_attempts=[self.attempt])
        with self.directory.begin(self.manifest.step, self.attempt) as draft:
            index = self.participants.index
            names = _write_part(draft, index, self.part.python, self.part.bundles(index))
            for worker, python in enumerate(self.part.python_of_others, 1):
                names += _write_part(draft, worker, python, {})
            names += [draft.attach(name, content) for name, content in self.part.files.items()]
            if self.part.shared is not None:
                prefix = shards_prefix(index) if self.part.spans_workers else SHARED
                names += _write_bundle(draft, prefix, self.part.shared)
            return {"folder": draft.folder, "files": [dataclasses.asdict(one) for one in draft.seal(names)]}

    def _commit(self, reports: Sequence[Mapping[str, Any]]) -> str:
        with self.directory.begin(self.manifest.step, self.attempt) as draft:
            files = [FileRecord(**record) for report in reports for record in report["files"]]
            for worker, report in enumerate(reports):
                sent = report["part"]
                if sent is not None:
                    bundles = {prefix: Snapshot.of_arrays(plain) for prefix, plain in sent["bundles"].items()}
                    files += draft.seal(
                        [*_write_part(draft, worker, sent["python"], bundles), *report["staged"]]
                    )
            if self.part.spans_workers:
                files = _merge_shards(draft, files, len(reports))
            cluster = dict(self.manifest.cluster)
            if any(report.get(DIVERGED) for report in reports):
                cluster[DIVERGED] = True
            if self.directory.is_local:  # A store confirms the lock when it uploads, and has no copies.
                owner_lock.confirm(self.directory.path)
                cluster[SEQUENCE] = next_sequence(self.directory.records())
            record = draft.commit(dataclasses.replace(self.manifest, files=tuple(files), cluster=cluster))
        self.directory.retain(self.keep.keeps)
        if record.has_diverged:
            failed_runs.warn_of_divergence(record, chains.newest_finite(self.directory.records()))
        return record.path


def _merge_shards(draft: Draft, files: Sequence[FileRecord], num_workers: int) -> list[FileRecord]:
    """Joins the workers' variables into one bundle, and returns the files that the draft then has."""
    draft.require_files(files)
    prefixes = tuple(map(shards_prefix, range(num_workers)))
    names = [file.name for file in files if file.name.startswith(prefixes)]
    parts = [draft.path(prefix) for prefix in prefixes if f"{prefix}.index" in names]
    merged = server_tensors.merge(parts, draft.path(SHARED), len(names) - len(parts))
    bundle_slices(draft.path(SHARED))  # Raises if rows are missing.
    return [*(file for file in files if file.name not in names), *draft.seal(merged)]


def _write_part(draft, worker: int, python: bytes, bundles: Mapping[str, Snapshot]) -> list[str]:
    draft.write_bytes(python_file(worker), python)
    names = [python_file(worker)]
    for prefix, snapshot in bundles.items():
        names += _write_bundle(draft, prefix, snapshot)
    return names


def _write_bundle(draft, prefix: str, snapshot: Snapshot) -> list[str]:
    with draft.explained(snapshot.num_bytes):
        try:
            return snapshot.write(draft.path(prefix))
        except tuple(_SYSTEM_ERRORS) as error:
            number = _SYSTEM_ERRORS[type(error)]
            raise OSError(number, os.strerror(number)) from error


def _first_problem(task_names: Sequence[str], reports: Sequence[Mapping[str, Any]]) -> str | None:
    for name, report in zip(task_names, reports, strict=True):
        if report["error"] is not None:
            return f"{name} could not write its part: {report['error']}"
    return None


def new_manifest(
    state,
    shared_specs: Mapping[str, tuple],
    pieces: Sequence[Piece],
    metrics,
    attempt,
    bases: tuple[str, ...],
) -> Manifest:
    """Describes a checkpoint as far as it is known before its files are.

    Args:
        state: `TrainingState`.
        shared_specs: dtype and shape of each variable by key.
        pieces: The completeness report.
        metrics: Numbers by name.
        attempt: Token of the save.
        bases: The checkpoints on which it builds.
    """
    strategy = state.strategy
    position = state.position
    return Manifest(
        step=state.step,
        attempt=attempt,
        format_version=INCREMENTAL_FORMAT_VERSION if bases else FORMAT_VERSION,
        bases=bases,
        epoch=state.epoch,
        batch=state.batch,
        created_unix_seconds=time.time(),
        metrics={name: float(value) for name, value in (metrics or {}).items() if _is_number(value)},
        tensors=tuple(
            TensorRecord(name=key, dtype=dtype, shape=tuple(shape))
            for key, (dtype, shape) in shared_specs.items()
        ),
        pieces=tuple(pieces),
        cluster={"workers": list(state.participants.task_names)},
        fingerprint={
            "tfdist_ext": package.VERSION,
            "tensorflow": tf.__version__,
            "keras": keras.__version__,
            "python": ".".join(map(str, sys.version_info[:3])),
            "strategy": type(strategy).__name__,
            "replicas": strategy.num_replicas_in_sync,
        },
        input={
            **({} if position is None else {"how": position.how, "batches": position.num_batches}),
            **{"fit": state.fit, "ends_fit": state.ends_fit},
        },
    )


def _is_number(value: Any) -> bool:
    try:
        float(value)
    except (TypeError, ValueError):
        return False
    return True
