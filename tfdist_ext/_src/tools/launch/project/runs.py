"""Gives each job the directory of its run on this host, and keeps the results of the job that had it before.

A run is identified by a project and the value of `--checkpoints`. Jobs without checkpoints that run at the same time
each get a directory of their own.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import pathlib
import posixpath
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping

from tfdist_ext._src.tools.launch.project import entries, old_copies, state
from tfdist_ext._src.tools.launch.project.entries import Entry
from tfdist_ext._src.tools.launch.project.records import JobFolder, Record
from tfdist_ext._src.tools.launch.project.store import Store
from tfdist_ext._src.tools.launch.project.workspace import Result, Workspace


class BusyError(Exception):
    """Another job has the run.

    Attributes:
        job: That job.
    """

    def __init__(self, job: JobFolder):
        super().__init__(job.id)
        self.job = job


class Run:
    """The folder of a run.

    Attributes:
        folder: The folder.
        project: See `Record`.
        checkpoints: See `Record`.
        job: The job that has claimed the run last.
        command: That job's command.
        directory: The working directory.
    """

    def __init__(self, folder: pathlib.Path):
        fields = state.read(folder / "run.json")
        self.folder, self.project, self.checkpoints = folder, fields["project"], fields["checkpoints"]
        self.job, self.command = JobFolder(fields["job"]), fields["command"]
        self.directory = folder / "work" / _base_name(self.project)

    @classmethod
    def all(cls) -> list[Run]:
        """Returns the runs of this host, in the order of their folders."""
        return [cls(path.parent) for path in sorted(state.path("runs").glob("*/run.json"))]

    @classmethod
    def of(cls, job: JobFolder) -> Run | None:
        """Returns the run whose directory has a job's files, or None if a later job has taken it over."""
        record = job.record
        runs = (
            run for run in cls.all() if (run.project, run.checkpoints) == (record.project, record.checkpoints)
        )
        return next((run for run in runs if Workspace(run.folder, run.directory, None).job == job.id), None)

    @classmethod
    def claim(cls, record: Record, *, is_project_given: bool, awaits_ending: bool) -> tuple[Run, list[str]]:
        """Returns the run of a job, and notes for the user.

        Args:
            record: The job.
            is_project_given: Whether the user has named the project.
            awaits_ending: Whether a job without checkpoints prefers the directory of one that is ending to a new one.

        Raises:
            BusyError: Another job has the run, or is about to leave it.
            ValueError: The run may be that of another directory.
        """
        with state.locked():
            everything = [run for run in cls.all() if run.checkpoints == record.checkpoints]
            runs = [run for run in everything if run.project == record.project]
            if own := [run for run in runs if run.job.id == record.id]:
                return own[0], []
            if not runs and record.checkpoints and not is_project_given:
                _reject_namesakes(record, everything)
            busy = [run for run in runs if run.job.is_running()]
            for run in busy:
                if record.checkpoints or (awaits_ending and run.job.ending.exists()):
                    raise BusyError(run.job)
            # A script may keep its own checkpoints, so a command returns to the directory that it had.
            free = sorted(
                (run for run in runs if run not in busy), key=lambda run: run.command != record.command
            )
            folder, notes = free[0].folder if free else _new_folder(record), []
            if busy and not (free and free[0].command == record.command):
                notes.append(
                    f"job {busy[0].job.id} of this project is running, so this job gets a separate directory, without "
                    "the files that it and earlier jobs have left there"
                )
            folder.mkdir(parents=True, exist_ok=True)
            fields = {"project": record.project, "checkpoints": record.checkpoints, "command": record.command}
            state.write(folder / "run.json", {**fields, "job": record.id})
            return cls(folder), notes

    @contextlib.contextmanager
    def workspace(self) -> Iterator[Workspace]:
        """Yields the working directory, while no other process changes it."""
        with state.locked(self.folder):
            yield Workspace(self.folder, self.directory, self.checkpoints)

    def outside(self) -> list[str]:
        """Returns what jobs have written above the working directory, as with `--checkpoints ../run`."""
        own = {
            self.directory,
            self.directory.parent,
            *(self.folder / name for name in ("run.json", "index.json", "lock")),
        }
        found = (path for folder in (self.folder, self.directory.parent) for path in folder.glob("[!.]*"))
        return [str(path) for path in found if path not in own and not path.is_symlink()]

    def check_out(self, record: Record, at_home: Mapping[str, str | None], origin: str) -> list[str]:
        """Puts a job's snapshot into the directory, unless it has it, and returns notes; see `Workspace.update`.

        Args:
            record: The job.
            at_home: See `Workspace.update`.
            origin: The `key` of `old_copies.adopt`, or empty.
        """
        store = Store()
        with self.workspace() as workspace:
            if workspace.job == record.id:
                return []
            wanted, notes = entries_of(record, store), []
            if origin and not self.directory.exists():
                contents = {entry.content for entry in wanted.values() if entry.size}
                notes = old_copies.adopt(origin, self.checkpoints, contents, self.directory)
            previous = JobFolder(workspace.job) if workspace.job else None
            resumes = previous is None or previous.outcome.get("code") != 0
            if previous is not None and previous.path.exists():
                notes += self._set_aside(previous, workspace, store)
            if kept := workspace.update(record.id, wanted, store, at_home, resumes=resumes):
                notes.append(
                    f"continues with {entries.listed(kept)} as the previous job, which did not finish, has left it"
                )
        # Their launchers have shown the output, and have the results.
        for job in JobFolder.all():
            with state.locked(), contextlib.suppress(ValueError):  # Another host may have removed it.
                old = job.record
                is_of_run = (old.project, old.checkpoints) == (record.project, record.checkpoints)
                if is_of_run and not (
                    old.is_detached or job.results.exists() or job.is_running() or Run.of(job)
                ):
                    forget(job)
        return notes

    def _set_aside(self, job: JobFolder, workspace: Workspace, store: Store) -> list[str]:
        results = workspace.own_results(entries_of(job.record, store))
        if job.results.exists() or all(one.is_fetched for one in results.values()):
            return []
        shutil.rmtree(draft := job.path / "draft", ignore_errors=True)
        for name in results:
            (draft / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(self.directory / name, draft / name, follow_symlinks=False)
        write_kept_results(job, results)
        draft.rename(job.results)
        return [f"kept a copy of the files of job {job.id}, which were not fetched; see `tfdist-ext jobs`"]


def entries_of(record: Record, store: Store) -> Mapping[str, Entry]:
    """Returns the snapshot of a job."""
    return store.entries(record.snapshot) if record.snapshot else {}


def kept_results(job: JobFolder) -> dict[str, Result]:
    """Describes the files in `job.results`."""
    stored = state.read(job.path / "results.json") if job.results.exists() else {}
    return {name: Result.from_plain(fields) for name, fields in stored.get("results", {}).items()}


def write_kept_results(job: JobFolder, results: Mapping[str, Result]) -> None:
    """Replaces the result of `kept_results`."""
    state.write(job.path / "results.json", {"results": results})


def forget(job: JobFolder, *, keeps_contents: bool = False) -> None:
    """Deletes a job's folder, and the contents that no other job has. Hold `state.locked()`."""
    snapshot = job.record.snapshot
    shutil.rmtree(job.path)
    in_use = {one.record.snapshot or "" for one in JobFolder.all()} - {""}
    Store().release([snapshot] if snapshot and not keeps_contents else [], in_use)


def _base_name(project: str) -> str:
    name = posixpath.basename(project)
    return name if entries.is_inside(name) else "project"


def _new_folder(record: Record) -> pathlib.Path:
    words = [_base_name(record.project), posixpath.basename(record.checkpoints or "")]
    name = "-".join(re.sub(r"[^A-Za-z0-9_-]", "_", word)[:40] for word in words if word)
    name += "-" + entries.digest([json.dumps([record.project, record.checkpoints]).encode()])[:8]
    folders = (
        state.path("runs", f"{name}-{number}" if number > 1 else name) for number in itertools.count(1)
    )
    return next(folder for folder in folders if not os.path.exists(folder / "run.json"))


def _reject_namesakes(record: Record, runs: list[Run]) -> None:
    for run in runs:
        is_namesake = _base_name(run.project) == _base_name(record.project)
        if is_namesake and not os.path.isabs(run.checkpoints) and (run.directory / run.checkpoints).exists():
            raise ValueError(
                f"has {record.checkpoints} of the project {run.project}, but this directory is {record.project}. Pass "
                f"--project {shlex.quote(run.project)} to continue that run, or --project "
                f"{shlex.quote(record.project)} to start another"
            )
