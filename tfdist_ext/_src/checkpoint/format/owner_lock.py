"""Who may write to a checkpoint directory?

    DIR/.owner    made by the job that writes; says who it is, and is touched every few seconds while it lives

Two jobs on one directory would sweep and delete each other's work. Readers need no lock. An owner on this machine that
is dead is known to be at once, by its process id and the time at which it started; of one on another machine, or
from before a reboot, the touches are waited for.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import json
import os
import secrets
import socket
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

from absl import logging

from tfdist_ext._src.base import json_input, operating_system, process_exit
from tfdist_ext._src.base.errors import CheckpointError
from tfdist_ext._src.checkpoint.format.file_system import explain

FILE_NAME = ".owner"
# What file systems without hard links say.
_NO_LINKS = (errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK)
BEAT_SECONDS = 5.0
# So many touches of an owner on another machine are waited for.
PATIENCE_BEATS = 4
# For one on this machine to end that is about to.
PATIENCE_HERE_SECONDS = 5.0
# A claim to a dead owner's lock is a matter of microseconds.
_CLAIM_SECONDS = 10.0
# Long enough for the claim of a process that died during a takeover to expire.
_TAKEOVER_SECONDS = 2 * _CLAIM_SECONDS


class LockUnavailableError(CheckpointError):
    """The object store that holds a lock rejected a request or did not respond."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Owner:
    """A process, such that another one can find out whether it lives.

    Attributes:
        token: Of the lock.
        host: Name of its machine.
        machine: Boot of the machine, and name space of its process ids; "" where that is not known.
        pid: Process id.
        started: When it started, in the kernel's ticks; "" where that is not known.
        task: Its name in the job.
    """

    token: str
    host: str
    machine: str
    pid: int
    started: str
    task: str

    def __str__(self) -> str:
        return f"{self.task}, process {self.pid} on {self.host}"


def this_process(task: str) -> Owner:
    """Returns this process as an owner with a new token."""
    boot = operating_system.boot_id()
    space = ""
    with contextlib.suppress(OSError):
        space = os.readlink("/proc/self/ns/pid")
    return Owner(
        token=secrets.token_hex(8), host=socket.gethostname(), machine=f"{boot} {space}" if boot else "",
        pid=os.getpid(), started=_started(os.getpid()), task=task,
    )  # fmt: skip


def is_dead(owner: Owner, me: Owner) -> bool | None:
    """Whether an owner is gone; None where that cannot be seen from here."""
    if "-" in me.token and owner.token.partition("-")[0] == me.token.partition("-")[0]:
        return True  # The previous leader of the same elastic job; see `OwnerLock.for_job`.
    # Machines can share a name, so another boot does not prove a reboot. Clones of a running one share the boot.
    if (owner.machine, owner.host) != (me.machine, me.host) or not (me.machine and me.started):
        return None
    if started := _started(owner.pid):
        return started != owner.started
    try:
        os.kill(owner.pid, 0)
    except PermissionError:  # `/proc` can hide the processes of other users.
        return True if os.path.exists(f"/proc/{owner.pid}") else None
    except ProcessLookupError:
        pass
    return True


class OwnerLock:
    """The right of one process to write to a directory.

    Args:
        directory: The checkpoint directory.
        task: Name of this task in its job.
        beat_seconds: How often it is touched.
    """

    def __init__(self, directory: str, task: str, beat_seconds: float = BEAT_SECONDS):
        self._directory = directory
        self._path = os.path.join(directory, FILE_NAME)
        self._me = this_process(task)
        self._beat_seconds = beat_seconds
        self._released = threading.Event()
        self._taken_by: str | None = None
        self.is_acquired = False

    def for_job(self, job: int) -> OwnerLock:
        """Lets this lock replace those of other workers of an elastic job at once. Returns the lock."""
        self._me = dataclasses.replace(self._me, token=f"{job:x}-{self._me.token}")
        return self

    def acquire(
        self, *, patience_seconds: float | None = None, here_seconds: float = PATIENCE_HERE_SECONDS,
        clock: Callable[[], float] = time.monotonic, sleep: Callable[[float], Any] = time.sleep,
    ) -> None:  # fmt: skip
        """Takes the lock, also from an owner that is dead.

        Args:
            patience_seconds: How long an owner on another machine is watched; by default for four of its touches.
            here_seconds: How long one on this machine is given to end.
            clock: Returns seconds.
            sleep: Function of seconds that waits.

        Raises:
            CheckpointError: Somebody else has it, who is named; or the directory cannot be written.
        """
        elsewhere_seconds = (
            PATIENCE_BEATS * self._beat_seconds if patience_seconds is None else patience_seconds
        )
        started, seen, warned = clock(), None, None
        while not self._created():
            owner, touched = self._read()
            if owner is None:
                if clock() - started > elsewhere_seconds + _TAKEOVER_SECONDS:
                    raise self._not_removable("it can be neither created nor read")
                sleep(min(0.05, self._beat_seconds / 4))
                continue
            if seen is None or seen[0] != owner.token:
                seen, started = (owner.token, touched), clock()
            dead, waited = is_dead(owner, self._me), clock() - started
            patience = here_seconds if dead is False else elsewhere_seconds
            if dead or (dead is None and touched == seen[1] and waited >= patience):
                if warned != owner.token:
                    warned = owner.token
                    logging.warning(
                        "%s was left by %s, which is gone. Taking over the lock; no action is needed.",
                        self._path,
                        owner,
                    )
                elif waited > patience + _TAKEOVER_SECONDS:
                    raise self._not_removable("it still exists after being deleted")
                else:
                    sleep(min(0.05, self._beat_seconds / 4))
                self._remove(owner.token)
            elif waited >= patience or (dead is None and touched != seen[1]):
                raise CheckpointError(
                    f"{self._directory} is being written by another job: {owner}. Wait for it to finish, or choose "
                    f"another directory. If that job is no longer running, remove {self._path}.",
                    path=self._directory,
                )
            else:
                sleep(min(0.2, self._beat_seconds / 4))
        self.is_acquired = True
        threading.Thread(target=self._beat, name=f"owner of {self._directory}", daemon=True).start()

    @property
    def is_of_this_process(self) -> bool:
        """False in a forked child of the process that took it."""
        return os.getpid() == self._me.pid

    def require(self) -> None:
        """Raises where somebody else has taken the lock meanwhile: this process stood still for too long."""
        if self._taken_by is not None:
            raise CheckpointError(
                f"{self._directory} was taken over by another job: {self._taken_by}. This job's lock expired, so "
                "it can no longer save checkpoints.",
                path=self._directory,
            )

    def confirm(self) -> None:
        """Reads the lock again, and raises `CheckpointError` if another job has taken it."""
        self._note_owner(self._read()[0])
        self.require()

    def release(self) -> None:
        """Gives the lock back; does nothing in a forked child, or when it was taken."""
        if not self._released.is_set() and self.is_of_this_process:
            self._released.set()
            self._remove(self._me.token)

    def _note_owner(self, owner: Owner | None) -> None:
        if owner is not None and owner.token not in (self._me.token, "?"):
            self._taken_by = str(owner)

    def _not_removable(self, cause: str) -> CheckpointError:
        return CheckpointError(
            f"Cannot take over the stale lock {self._path}: {cause}. Remove it, or give this job permission to "
            "delete there (s3:DeleteObject on S3, storage.objects.delete on Google Cloud Storage).",
            path=self._directory,
        )

    def _created(self) -> bool:
        # Whole from the start: written under another name, and linked, which fails where the name is taken.
        draft = f"{self._path}-{self._me.token}"
        try:
            os.makedirs(self._directory, exist_ok=True)
            with open(draft, "w") as file:
                json.dump(dataclasses.asdict(self._me), file)
            try:
                _put_in_place(draft, self._path)
            finally:
                os.unlink(draft)
        except FileExistsError as error:
            if not os.path.isdir(self._directory):
                raise explain(error, self._directory) from error
            return False
        except OSError as error:
            raise explain(error, self._directory) from error
        return True

    def _read(self) -> tuple[Owner | None, int]:
        """Returns the owner and when it last touched the lock; None if it is gone."""
        touched = 0
        try:
            touched = os.stat(self._path).st_mtime_ns
            return Owner(**json_input.parse(json_input.read_bytes(self._path))), touched
        except FileNotFoundError:
            return None, 0
        except (OSError, ValueError, TypeError):
            unknown = Owner(token="?", host="?", machine="?", pid=0, started="", task="somebody unknown")
            return unknown, touched

    def _remove(self, token: str) -> None:
        """Removes the lock if it still has that token, unless another process is about to.

        Only who has made the claim to a token may remove its lock: of many that found the same dead owner one does, and
        none removes the lock of a successor.
        """
        claim = f"{self._path}-claim-{token}"
        try:
            os.close(os.open(claim, os.O_CREAT | os.O_EXCL | os.O_WRONLY))
        except FileExistsError:
            with contextlib.suppress(OSError):
                if time.time() - os.stat(claim).st_mtime > _CLAIM_SECONDS:
                    os.unlink(claim)  # Left by one that died in between.
            return
        except OSError:
            return
        with contextlib.suppress(OSError):
            owner, _ = self._read()
            if owner is not None and owner.token == token:
                os.unlink(self._path)
        with contextlib.suppress(OSError):
            os.unlink(claim)

    def _beat(self) -> None:
        while self._taken_by is None and not self._released.wait(self._beat_seconds):
            try:
                self._renew()
            except Exception as error:  # noqa: BLE001 - the heartbeat must outlast any outage
                logging.info("%s could not be renewed: %s", self._path, error)

    def _renew(self) -> None:
        self.confirm()
        os.utime(self._path)


# The lock of each directory that this process has, and for whom.
_held: dict[str, tuple[OwnerLock, set[int]]] = {}


def hold(
    directory: str,
    task: str,
    holder: object,
    make_lock: Callable[[str, str], OwnerLock] = OwnerLock,
    *,
    may_defer: bool = False,
) -> None:
    """Takes the lock of a directory for this process, unless it has it already.

    Args:
        directory: The checkpoint directory.
        task: Name of this task in its job.
        holder: The lock is given back with the last object for which it is held.
        make_lock: Makes a lock of a directory and a task.
        may_defer: Whether to leave the acquisition to `confirm` if the object store is unavailable.

    Raises:
        CheckpointError: Another job has it, or has taken it.
    """
    lock, holders = _held.get(directory, (None, set()))
    if lock is None or not lock.is_of_this_process:
        lock, holders = make_lock(directory, task), set()
    if not lock.is_acquired:
        try:
            lock.acquire()
        except LockUnavailableError:
            if not may_defer:
                raise
        _held[directory] = lock, holders
        process_exit.register(process_exit.Stage.STOP_WORK, _give_all_back)
    lock.require()
    if id(holder) not in holders:
        holders.add(id(holder))
        # This also runs at exit, ahead of the finalizer with which an object store closes its session.
        weakref.finalize(holder, give_back, directory, id(holder))


def confirm(directory: str) -> None:
    """Verifies the lock that this process holds on a directory, if any, before a commit or a deletion.

    Raises:
        CheckpointError: Another job has taken the lock, or its object store is unavailable.
    """
    lock, _ = _held.get(directory, (None, None))
    if lock is not None and lock.is_of_this_process:
        if not lock.is_acquired:
            lock.acquire()
        lock.confirm()


def give_back(directory: str, holder_id: int) -> None:
    """Gives the lock of a directory back, unless this process has it for somebody else too."""
    lock, holders = _held.get(directory, (None, set()))
    holders.discard(holder_id)
    if lock is not None and not holders:
        del _held[directory]
        lock.release()


def _give_all_back() -> None:
    for lock, _ in _held.values():
        lock.release()


def _put_in_place(draft: str, path: str) -> None:
    """Makes a file exist under a name; raises FileExistsError where the name is taken."""
    try:
        os.link(draft, path)
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
        with open(path, "x") as file:
            file.write(_read(draft))


def _started(pid: int) -> str:
    """Returns when a process started; "" if there is none, or it has ended and nobody has looked."""
    after_name = _read(f"/proc/{pid}/stat").rpartition(")")[2].split()
    return "" if not after_name or after_name[0] in "ZX" else after_name[19]


def _read(path: str) -> str:
    try:
        with open(path) as file:
            return file.read().strip()
    except OSError:
        return ""
