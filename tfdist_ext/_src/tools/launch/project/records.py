"""The records of the jobs on a host."""

from __future__ import annotations

import dataclasses
import pathlib
import re
import secrets
import time
from typing import IO, Any

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.tools.launch.project import state

if operating_system.IS_POSIX:
    import fcntl

_ID = re.compile(r"\d{8}-\d{6}-[0-9a-f]{4}")


def new_id() -> str:
    """Returns the ID of a job that starts now."""
    return f"{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(2)}"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Record:
    """What a launcher tells each host about a job.

    Attributes:
        id: See `new_id`.
        started: In Unix seconds.
        command: The script or the program, with its arguments.
        hosts: The hosts as the launcher has named them, the leader's first.
        project: Identifies the run, together with `checkpoints`.
        checkpoints: The normalized value of `--checkpoints`, or None.
        snapshot: The digest of the snapshot, or None without `--copy`.
        is_detached: Whether the supervisor runs on the first host.
    """

    id: str
    started: float
    command: str
    hosts: list[str]
    project: str
    checkpoints: str | None
    snapshot: str | None
    is_detached: bool


class JobFolder:
    """The folder of a job. The job runs as long as one of its processes has called `hold`.

    Attributes:
        id: The job.
        path: The folder.
        output: What the supervisor of a detached job has printed.
        supervised: Exists once that supervisor has taken over.
        stop_request: Exists once the user has asked the job to stop.
        ending: Exists once the job's tasks on this host are being stopped.
        results: Has a copy of the job's results if a later job of its run began before they were fetched.

    Raises:
        ValueError: The ID is invalid.
    """

    def __init__(self, job: str):
        if not _ID.fullmatch(job):
            raise ValueError(f"{job!r} is not the ID of a job. `tfdist-ext jobs list` shows them")
        self.id, self.path = job, state.path("jobs", job)
        self.output, self.results = self.path / "output.log", self.path / "results"
        self.stop_request, self.ending = self.path / "stop", self.path / "ending"
        self.supervised = self.path / "supervised"
        self._held: IO[str] | None = None

    @classmethod
    def all(cls) -> list[JobFolder]:
        """Returns the jobs of this host."""
        return [cls(path.parent.name) for path in state.path("jobs").glob("*/job.json")]

    @property
    def record(self) -> Record:
        """Raises `ValueError` if there is no such job."""
        if not (fields := state.read(self.path / "job.json")):
            raise ValueError(f"has no job {self.id}. `tfdist-ext jobs list` shows its jobs")
        return Record(**fields["record"])

    @property
    def outcome(self) -> dict[str, Any]:
        """The exit `code` and the `leader`'s host, or nothing if the job runs or was killed."""
        return state.read(self.path / "end.json")

    @property
    def host(self) -> str:
        """The launcher's name for this host."""
        return str(state.read(self.path / "job.json")["host"])

    def create(self, record: Record, host: str) -> None:
        """Registers the job, unless a host with the same home directory has, and holds it."""
        with state.locked():
            self.path.mkdir(parents=True, exist_ok=True)
            if not (self.path / "job.json").exists():
                state.write(self.path / "job.json", {"record": dataclasses.asdict(record), "host": host})
            self.ending.unlink(missing_ok=True)
            self.hold()

    def hold(self) -> None:
        """Makes the job count as running until this process ends."""
        if self._held is None:
            self._held = (self.path / "running").open("a+")
            fcntl.flock(self._held, fcntl.LOCK_SH)

    def is_running(self) -> bool:
        """Returns whether a process holds the job. Hold `state.locked()`, because this test takes the lock briefly."""
        try:
            with pathlib.Path(self.path, "running").open("r+") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        except FileNotFoundError:
            pass
        return False

    def end(self, code: int, leader: str | None) -> None:
        """Records the outcome. A job that has not started has no leader."""
        state.write(self.path / "end.json", {"code": code, "leader": leader})
        self.ending.touch()
