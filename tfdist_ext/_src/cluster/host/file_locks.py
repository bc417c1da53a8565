"""Lets the processes that share a file system do something one at a time."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator

from absl import logging

from tfdist_ext._src.base import errors, operating_system

if operating_system.IS_POSIX:
    import fcntl

# A lock ends with its process, so this bounds only the wait for one that hangs.
TIMEOUT_SECONDS = 7 * 24 * 3600.0
_POLL_SECONDS = 0.05


@contextlib.contextmanager
def locked(path: str) -> Iterator[bool]:
    """Holds an exclusive lock on a temporary file, and yields False if the file system has no locks.

    Raises:
        StartupTimeoutError: Another process did not release the lock.
    """
    try:
        descriptor = _acquire(path) if operating_system.IS_POSIX else None
    except errors.StartupTimeoutError:
        raise
    except OSError as error:
        logging.log_first_n(
            logging.WARNING, "Cannot lock %s, so workers may prepare at the same time: %s", 1, path, error
        )
        descriptor = None
    try:
        yield descriptor is not None
    finally:
        if descriptor is not None:
            with contextlib.suppress(OSError):
                os.unlink(path)
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # Closing is not enough if the process has forked.
            os.close(descriptor)


def _acquire(path: str) -> int:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
    while time.monotonic() < deadline:
        with contextlib.ExitStack() as stack:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
            stack.callback(os.close, descriptor)
            with contextlib.suppress(BlockingIOError, FileNotFoundError):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if os.path.samestat(os.fstat(descriptor), os.stat(path)):  # The last holder removes the file.
                    stack.pop_all()
                    return descriptor
        time.sleep(_POLL_SECONDS)
    raise errors.StartupTimeoutError(
        f"Another process has held {path} for {TIMEOUT_SECONDS:g} s. Check its log, and end it if it hangs."
    )
