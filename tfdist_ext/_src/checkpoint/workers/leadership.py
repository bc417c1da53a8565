"""Decides whether this process writes checkpoints.

Among elastic workers the leader does, and it can change. If the hosts have their own disks, the most senior worker on
another host saves the same state to its disk.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.checkpoint.format import owner_lock
from tfdist_ext._src.checkpoint.stores.opening import lock_of
from tfdist_ext._src.checkpoint.workers import restored_steps
from tfdist_ext._src.checkpoint.workers.background import BackgroundWriter


class Leadership:
    """The right of one manager to write to a directory. Without an elastic job, it always has it.

    Args:
        strategy: The strategy.
        path: The directory.
        writer: The manager's background writer.
        holder_id: The `id` under which the manager holds the directory's lock.

    Attributes:
        is_writer: Whether this worker was the leader, or kept the second copy, at the last `update`.
    """

    def __init__(self, strategy: tf.distribute.Strategy, path: str, writer: BackgroundWriter, holder_id: int):
        self._strategy, self._job = strategy, savable(strategy).elastic_job
        self._path, self._writer, self._holder_id = path, writer, holder_id
        self.is_writer = self._job is None
        # By the name of a leader, whether it has another disk than this worker.
        self._is_apart: dict[str, bool] = {}
        self._has_copy_failed = False

    @property
    def is_elastic(self) -> bool:
        """Whether the leader is unknown until the workers have met in `fit`."""
        return self._job is not None

    def sign(self) -> None:
        """Shows other elastic workers whether they share the directory with this one. Precedes its first step."""
        if self._job is not None and restored_steps.may_have_own_disks(self._strategy, self._path):
            restored_steps.sign(self._path, self._job.task_name, self._job.seed)

    def update(self) -> bool:
        """Returns whether this worker writes. A former writer abandons its pending save and the lock."""
        if self._job is not None:
            was_writer, self.is_writer = self.is_writer, self._job.is_leader or self._keeps_copy()
            if was_writer and not self.is_writer:
                with contextlib.suppress(errors.CheckpointError):
                    self._writer.wait()
                owner_lock.give_back(self._path, self._holder_id)
        return self.is_writer

    def _keeps_copy(self) -> bool:
        assert self._job is not None
        if self._has_copy_failed or (leader := self._job.deputy_of) is None:
            return False
        if leader not in self._is_apart:
            is_local = restored_steps.has_own_disks(self._strategy, self._path)
            self._is_apart[leader] = is_local and not restored_steps.is_signed(
                self._path, leader, self._job.seed
            )
        return self._is_apart[leader]

    def guarded(self, write: Callable[[], None]) -> Callable[[], None]:
        """Returns a function that writes. For the second copy, a failure is a warning, and ends the copying."""

        def write_copy() -> None:
            try:
                write()
            except errors.CheckpointError as error:
                self._has_copy_failed = True
                logging.warning(
                    "Only the leader's disk has the checkpoints from now on. The copy failed: %s", error
                )

        return write if self._job is None or self._job.is_leader else write_copy

    def new_lock(self, directory: str, task: str) -> owner_lock.OwnerLock:
        """Returns a lock that the next leader can take over."""
        lock = lock_of(directory, task)
        return lock if self._job is None else lock.for_job(self._job.seed or 0)

    def lock_if_elastic_leader(self, manager: object) -> None:
        """Takes the lock before the first step, so that another job in the directory is an error at once."""
        if self._job is not None and self.update():
            self.lock(self._job.task_name, manager)

    def lock(self, task: str, manager: object, *, may_defer: bool = False) -> None:
        """Takes the lock of the directory; see `owner_lock.hold`."""
        self.guarded(lambda: owner_lock.hold(self._path, task, manager, self.new_lock, may_defer=may_defer))()
        self.update()

    def confirm_save(self, save_again: Callable[[], None]) -> None:
        """Repeats the last save until a writer that has committed it is still a member."""
        while self._job is not None:
            self._writer.wait()
            if self._job.any(self.is_writer and (self._job.is_leader or not self._has_copy_failed)):
                return
            save_again()
