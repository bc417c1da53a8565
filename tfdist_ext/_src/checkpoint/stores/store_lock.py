"""Who writes to a place in a store?

As `owner_lock.py`, with requests in place of a file: the owner stores its name again and again, with a number that
grows. Where a store cannot say that a name is taken, the last of two that come at the same moment has it.
"""

from __future__ import annotations

import dataclasses
import json
import threading
import time

from absl import logging

from tfdist_ext._src.base import json_input
from tfdist_ext._src.base.errors import CheckpointError
from tfdist_ext._src.checkpoint.format.owner_lock import (
    FILE_NAME,
    PATIENCE_BEATS,
    LockUnavailableError,
    Owner,
    OwnerLock,
)
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore, ObjectStore

# Each of them is a request that is paid for.
_BEAT_SECONDS = 15.0
_SETTLE_SECONDS = 0.5
# Tokens of locks that this process may have left in a store. It does not wait for itself to exit.
_abandoned: set[str] = set()


class StoreLock(OwnerLock):
    """The right of one process to write to a place in a store.

    Args:
        url: The place.
        task: Name of this task in its job.
        store: What carries out the requests; by default `fsspec`.
        beat_seconds: How often the owner shows that it lives.
    """

    def __init__(
        self, url: str, task: str, *, store: ObjectStore | None = None, beat_seconds: float = _BEAT_SECONDS
    ):
        super().__init__(url, task, beat_seconds)
        self._path = f"{url}/{FILE_NAME}"
        self._store = FsspecStore(url) if store is None else store
        self._beats = 0
        self._renewed_at = time.monotonic()
        # Keeps a renewal in flight from recreating a released lock. Reentrant because finalizers release locks.
        self._mutex = threading.RLock()

    def confirm(self) -> None:
        """See `OwnerLock.confirm`; also raises if the store is unavailable."""
        self.require()
        with self._mutex:
            owner, _ = self._read()
            if owner is None and time.monotonic() - self._renewed_at > PATIENCE_BEATS * self._beat_seconds:
                # A successor has come and gone, and its checkpoints must not be replaced.
                self._taken_by = "one that has since released the lock"
            elif owner is None and not self._created():
                owner, _ = self._read()
            self._note_owner(owner)
        self.require()

    def release(self) -> None:
        """See `OwnerLock.release`. A lock that cannot be deleted expires."""
        if not self.is_of_this_process:
            return
        with self._mutex:
            try:
                super().release()
            except CheckpointError as error:
                _abandoned.add(self._me.token)
                logging.info("%s could not be released: %s", self._path, error.__cause__)

    def _created(self) -> bool:
        owner, _ = self._read()
        if owner is not None and owner.token not in _abandoned:
            return False
        try:
            try:
                self._store.put(FILE_NAME, self._text(), is_new=owner is None)
            except OSError as error:
                # The write may have arrived although its response, or the client's retry, was an error.
                if not isinstance(error, FileExistsError) and not self._is_mine():
                    raise
            time.sleep(min(_SETTLE_SECONDS, self._beat_seconds / 4))
            self._renewed_at = time.monotonic()
            _abandoned.discard(self._me.token)
            return self._is_mine()
        except Exception as error:
            _abandoned.add(self._me.token)
            raise self._unavailable(error) from error

    def _unavailable(self, error: Exception) -> LockUnavailableError:
        return LockUnavailableError(
            f"Cannot write to {self._directory}: {type(error).__name__}: {error}.", path=self._directory
        )

    def _text(self) -> bytes:
        return json.dumps({"owner": dataclasses.asdict(self._me), "beats": self._beats}).encode()

    def _read(self) -> tuple[Owner | None, int]:
        try:
            text = self._store.get(FILE_NAME)
        except Exception as error:
            raise self._unavailable(error) from error
        if text is None:
            return None, 0
        try:
            found = json_input.parse(text)
            return Owner(**found["owner"]), int(found["beats"])
        except (ValueError, TypeError, KeyError):
            unknown = Owner(token="?", host="?", machine="?", pid=0, started="", task="somebody unknown")
            return unknown, hash(text)

    def _is_mine(self) -> bool:
        owner, _ = self._read()
        return owner is not None and owner.token == self._me.token

    def _remove(self, token: str) -> None:
        owner, _ = self._read()
        if owner is not None and owner.token == token:
            try:
                self._store.remove(FILE_NAME)
            except Exception as error:
                raise self._not_removable(f"{type(error).__name__}: {error}") from error

    def _renew(self) -> None:
        with self._mutex:
            if not self._released.is_set():
                self.confirm()
                self._beats += 1
                self._store.put(FILE_NAME, self._text())
                self._renewed_at = time.monotonic()
