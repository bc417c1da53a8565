"""The calls of an agent that concern the files and the record of a job."""

from __future__ import annotations

import os
import pathlib
import shutil
import sys
import time
from collections.abc import Callable, Mapping
from typing import IO, Any

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.tools.launch.environments import install
from tfdist_ext._src.tools.launch.project import entries, import_path, runs, state
from tfdist_ext._src.tools.launch.project.records import JobFolder, Record
from tfdist_ext._src.tools.launch.project.runs import Run
from tfdist_ext._src.tools.launch.project.store import Store
from tfdist_ext._src.tools.launch.project.workspace import Result
from tfdist_ext._src.tools.launch.ssh.channel import Message
from tfdist_ext._src.tools.launch.supervision.decisions import HANGUP_SECONDS

if operating_system.IS_POSIX:
    import fcntl

# Their list must fit into one message.
MAX_RESULTS = 200_000
# A job whose launcher has just been killed takes a moment to notice that.
_BUSY_SECONDS = 5.0
_POLL_SECONDS = 0.2


class HostFiles:
    """Each public method, except `calls` and `installed_roots`, answers a call of the launcher.

    Args:
        notify: Shows a line on the launcher's host at once.

    Attributes:
        job: The job that this agent runs, or None.
    """

    def __init__(self, notify: Callable[[str], None]):
        self._notify = notify
        self.job: JobFolder | None = None
        self._store = Store()
        self._receiving: IO[str] | None = None

    def calls(self) -> list[Callable[..., Any]]:
        """Returns the methods."""
        return [
            self.open_job, self.missing, self.receive, self.install, self.check_out, self.end_job,
            self.results, self.read_results, self.mark_fetched,
            self.list_jobs, self.read_output, self.stop_job, self.remove_job,
        ]  # fmt: skip

    def installed_roots(self) -> list[str]:
        """Returns the directories of the job's snapshot from which this environment has got packages."""
        if (
            self.job is None
            or not self._record.snapshot
            or not (modules := import_path.installed_from_folders())
        ):
            return []
        return import_path.roots_of(modules, runs.entries_of(self._record, self._store))

    def open_job(self, record: dict[str, Any], host: str) -> None:
        """Registers the job, which counts as running until this agent exits."""
        self._record, self.job = Record(**record), JobFolder(record["id"])
        self.job.create(self._record, host)
        state.path("python").write_text(sys.executable)

    def missing(self) -> list[str] | None:
        """See `Store.missing`. Returns None while another agent receives this snapshot."""
        assert self._record.snapshot is not None
        if not (digests := self._store.missing(self._record.snapshot)):
            if self._receiving is not None:
                pathlib.Path(self._receiving.name).unlink(missing_ok=True)
                self._receiving.close()
                self._receiving = None
        elif self._receiving is None:
            lock = state.path(f"receiving-{self._record.snapshot}").open("a")
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                lock.close()
                return None
            self._receiving = lock
        return digests

    def receive(self, data: bytes, pieces: list[tuple[str, bool, int]]) -> list[str]:
        """Stores pieces of contents, and returns the digests that did not match; see `Store.receive`."""
        assert self.job is not None
        rejected, start = [], 0
        for digest, is_last, size in pieces:
            if not self._store.receive(digest, data[start : start + size], is_last, self.job.path):
                rejected.append(digest)
            start += size
        return rejected

    def install(self, **arguments: Any) -> None:
        """See `install.complete`."""
        found = runs.entries_of(self._record, self._store)
        try:
            install.complete(lambda folder: self._store.unpack(found, folder), **arguments)
        except ValueError as error:
            raise ValueError(
                f"{str(error).rstrip('.')}. Correct the project's requirements or the index settings, or pass --python"
            ) from None

    def check_out(
        self,
        at_home: Mapping[str, str | None],
        origin: str,
        is_project_given: bool,
        links: list[str],
        shared_root: str | None,
    ) -> Message:
        """Prepares the job's working directory, and returns it with notes for the user; see `Run.check_out`.

        Args:
            at_home: See `Run.check_out`.
            origin: See `Run.check_out`.
            is_project_given: See `Run.claim`.
            links: The links that must lead somewhere.
            shared_root: The launcher's directory, if this host sees it. The checkpoints are then stored there.
        """
        record, started_at, has_notified = self._record, time.monotonic(), False
        while True:
            seconds = time.monotonic() - started_at
            awaits_ending = seconds < _BUSY_SECONDS + HANGUP_SECONDS
            try:
                run, notes = Run.claim(record, is_project_given=is_project_given, awaits_ending=awaits_ending)
                break
            except runs.BusyError as error:
                if (
                    record.checkpoints
                    and seconds >= _BUSY_SECONDS
                    and not (awaits_ending and error.job.ending.exists())
                ):
                    raise ValueError(
                        f"runs job {error.job.id} with the same --checkpoints. Pass another directory, or stop that "
                        "job with `tfdist-ext jobs stop`"
                    ) from None
                if seconds >= _BUSY_SECONDS and not has_notified:
                    has_notified = True
                    self._notify(f"waiting for job {error.job.id}, which is ending and may still save")
                time.sleep(_POLL_SECONDS)
        notes += run.check_out(record, at_home, origin)
        if shared_root and record.checkpoints:
            with state.locked(run.folder):
                if not os.path.exists(link := run.directory / record.checkpoints):
                    os.makedirs(target := os.path.join(shared_root, record.checkpoints), exist_ok=True)
                    link.parent.mkdir(parents=True, exist_ok=True)
                    link.unlink(missing_ok=True)
                    link.symlink_to(target)
        for name in links:
            if not (run.directory / name).exists():
                raise ValueError(
                    f"has no {os.readlink(run.directory / name)}, to which {name} links. Pass --include {name} to send "
                    f"it, or --exclude {name} if the job does not need it"
                )
        return {"directory": str(run.directory), "notes": notes}

    def end_job(self, code: int, leader: str | None) -> None:
        """See `JobFolder.end`."""
        assert self.job is not None
        self.job.end(code, leader)

    def results(self, job: str, with_checkpoints: bool) -> Message:
        """Lists the results of a job, for `read_results` and `mark_fetched`; see `Workspace`."""
        self._source = JobFolder(job)
        self._run = Run.of(self._source) if self._source.path.exists() else None
        self._directory, found, removed = self._source.results, runs.kept_results(self._source), {}
        if self._run is not None:
            with self._run.workspace() as workspace:
                snapshot = runs.entries_of(self._source.record, self._store)
                found, removed = (
                    workspace.results(snapshot, with_checkpoints=with_checkpoints),
                    workspace.removed(),
                )
            self._directory = self._run.directory
        elif with_checkpoints:
            raise ValueError(
                f"another job than {job} has its run. Fetch the checkpoints of the last job with the same "
                "--checkpoints in `tfdist-ext jobs list`"
            )
        if len(found) > MAX_RESULTS:
            raise ValueError(
                f"the job has written more than {MAX_RESULTS:,} files. Copy them from {self._directory}"
            )
        self._listed = found
        return {"results": found, "removed": removed, "outside": self._run.outside() if self._run else []}

    def read_results(self, data: bytes, pieces: list[tuple[str, int, int]]) -> bytes:
        """Returns pieces of results, each given by its name, offset and size."""
        read = []
        for name, start, size in pieces:
            with open(self._directory / name, "rb", buffering=0) as file:
                read.append(os.pread(file.fileno(), size, start))
                if entries.stamp(os.fstat(file.fileno())) != self._listed[name].stamp:
                    raise ValueError(f"{name} has changed while it was fetched")
        return b"".join(read)

    def mark_fetched(self, results: Mapping[str, list[Any]]) -> None:
        """Notes that the launcher has the results."""
        marks = {name: Result(*Result.from_plain(one)[:3], is_fetched=True) for name, one in results.items()}
        if self._run is None:
            if marks:
                runs.write_kept_results(self._source, marks)
            return
        with self._run.workspace() as workspace:
            if workspace.job == self._source.id:
                workspace.mark_fetched(marks)

    def list_jobs(self, job: str | None = None) -> list[Message]:
        """Describes one job or all, the oldest first."""
        with state.locked():
            found = JobFolder.all() if job is None else [JobFolder(job)]
            return [
                {"record": vars(one.record), "host": one.host, "is_running": one.is_running(), **one.outcome}
                for one in sorted(found, key=lambda one: one.record.started)
            ]

    def read_output(self, job: str, start: int) -> bytes:
        """Returns the next part of a detached job's output."""
        try:
            with JobFolder(job).output.open("rb", buffering=0) as file:
                return os.pread(file.fileno(), entries.CHUNK_BYTES, start)
        except FileNotFoundError:
            return b""

    def stop_job(self, job: str) -> None:
        """Asks a job to stop. Its agent passes that on to its supervisor."""
        JobFolder(job).stop_request.touch()

    def remove_job(self, job: str, is_trial: bool, keeps_contents: bool = False) -> list[str]:
        """Deletes a job, and its run unless a later job has it. Returns what that loses; a trial only returns that."""
        if not (folder := JobFolder(job)).path.exists():
            return []
        with state.locked():
            run, is_own = Run.of(folder), self.job is not None and self.job.id == job
            if not is_own and (folder.is_running() or (run and run.job.is_running())):
                raise ValueError(
                    f"runs job {run.job.id if run else job}. Stop it with `tfdist-ext jobs stop`"
                )
            results, losses = runs.kept_results(folder), []
            if run is not None:
                with run.workspace() as workspace:
                    results = workspace.results({})
                    losses += ["the checkpoints of its run"] * workspace.has_checkpoints()
                losses += run.outside()
            if unfetched := [name for name, one in results.items() if not one.is_fetched]:
                losses.append(f"files that were not fetched ({entries.listed(unfetched)})")
            if not is_trial:
                if run is not None:
                    shutil.rmtree(run.folder)
                runs.forget(folder, keeps_contents=keeps_contents)
        return losses
