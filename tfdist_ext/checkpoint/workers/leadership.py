"""Decides whether this process writes checkpoints. Among elastic workers only the leader does, and it can change."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from tfdist_ext import errors
from tfdist_ext.checkpoint.format import owner_lock
from tfdist_ext.checkpoint.stores.opening import lock_of
from tfdist_ext.checkpoint.workers.background import BackgroundWriter
from tfdist_ext.contracts import ElasticJob


class Leadership:
    """The right of one manager to write to a directory. Without an elastic job, it always has it.

    Args:
        job: The elastic job, or None.
        path: The directory.
        writer: The manager's background writer.
        holder_id: The `id` under which the manager holds the directory's lock.

    Attributes:
        is_writer: Whether this worker was the leader at the last `update`.
    """

    def __init__(self, job: ElasticJob | None, path: str, writer: BackgroundWriter, holder_id: int):
        self._job, self._path, self._writer, self._holder_id = job, path, writer, holder_id
        self.is_writer = job is None

    @property
    def is_elastic(self) -> bool:
        """Whether the leader is unknown until the workers have met in `fit`."""
        return self._job is not None

    def update(self) -> bool:
        """Returns whether this worker writes. A former leader abandons its pending save and the lock."""
        if self._job is not None:
            was_writer, self.is_writer = self.is_writer, self._job.is_leader
            if was_writer and not self.is_writer:
                with contextlib.suppress(errors.CheckpointError):
                    self._writer.wait()
                owner_lock.give_back(self._path, self._holder_id)
        return self.is_writer

    def new_lock(self, directory: str, task: str) -> owner_lock.OwnerLock:
        """Returns a lock that the next leader can take over."""
        lock = lock_of(directory, task)
        return lock if self._job is None else lock.for_job(self._job.seed or 0)

    def lock_if_elastic_leader(self, manager: object) -> None:
        """Takes the lock before the first step, so that another job in the directory is an error at once."""
        if self._job is not None and self.update():
            owner_lock.hold(self._path, self._job.task_name, manager, self.new_lock)

    def confirm_save(self, save_again: Callable[[], None]) -> None:
        """Repeats the last save until a leader that has committed it is still a member."""
        while self._job is not None:
            self._writer.wait()
            if self._job.any(self.is_writer):
                return
            save_again()
