"""Daemon threads that may be inside TensorFlow when the interpreter shuts down.

Older Python versions end a thread with `pthread_exit` if it asks for the interpreter lock during shutdown. glibc
then unwinds its stack, which aborts the process if a C++ destructor is on it. TensorFlow takes the lock in destructors,
for example when it frees the functions of an iterator. Python 3.14 blocks such a thread instead, and so does
`DaemonThread`. Joining at exit is no alternative, because a call into TensorFlow may last indefinitely.
"""

from __future__ import annotations

import contextlib
import ctypes
import platform
import threading
import weakref
from collections.abc import Callable, Iterator

from tfdist_ext._src.base import process_exit

_IS_GLIBC = platform.libc_ver()[0] == "glibc"
# Enough for a `pthread_mutex_t` or a `_pthread_cleanup_buffer`. Zeros are an unlocked mutex.
_Storage = ctypes.c_uint64 * 16


class DaemonThread(threading.Thread):
    """A daemon thread that interpreter shutdown blocks, instead of unwinding its stack."""

    def __init__(self, *, target: Callable[..., object], name: str, args: tuple[object, ...] = ()):
        super().__init__(target=target, name=name, args=args, daemon=True)

    def run(self) -> None:
        """Runs the target."""
        with _blocking_instead_of_exiting():
            super().run()

    def abandon(self) -> None:
        """Lets the process exit while this thread waits inside a destructor of TensorFlow.

        If such a thread goes on once the interpreter is gone, it crashes on the interpreter lock. So while it is
        alive, the process ends right after Python's own shutdown, without the exit handlers of C libraries.
        """
        _abandoned.add(self)
        process_exit.register(process_exit.Stage.LEAVE, _leave_abandoned_threads)


_abandoned: weakref.WeakSet[DaemonThread] = weakref.WeakSet()


def _leave_abandoned_threads() -> None:
    if any(thread.is_alive() for thread in _abandoned):
        process_exit.skip_native_handlers()


@contextlib.contextmanager
def _blocking_instead_of_exiting() -> Iterator[None]:
    if not _IS_GLIBC:
        yield
        return
    libc = ctypes.PyDLL(None)
    # `pthread_exit` runs a cleanup handler that is not on the stack before it unwinds any frame. This one waits for a
    # mutex that the thread already holds.
    mutex, handler = _Storage(), _Storage()
    libc.pthread_mutex_lock(mutex)
    libc["_pthread_cleanup_push"](handler, libc.pthread_mutex_lock, mutex)
    try:
        yield
    finally:
        libc["_pthread_cleanup_pop"](handler, 0)
