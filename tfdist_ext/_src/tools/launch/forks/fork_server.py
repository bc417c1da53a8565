"""Imports TensorFlow once, then forks a process for each request on a socket.

A request is one message: a JSON object, with file descriptors. The first of them receives the lines `pid N`, once the
fork has its own session, and `code N`, after its exit. Forking is safe because the server has one thread: TensorFlow
starts its own on first use, in the forks, and OpenBLAS stops those of NumPy before a fork.

`multiprocessing`'s fork server does not fit: its children have the server's environment, output and process group, and
it pickles functions. This file does not import the package, so that a server can load it by path and leave that import
to its forks.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import select
import signal
import socket
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

_MAX_REQUEST_BYTES = 1 << 18
_MAX_DESCRIPTORS = 64


class Request(NamedTuple):
    """The JSON object of a request, the descriptor for its status, and its other descriptors."""

    fields: dict[str, Any]
    status: int
    descriptors: list[int]


def serve(
    descriptor: int, *, attached: bool = False, on_exit: Callable[[Request], None] = lambda _: None
) -> Request | None:
    """Forks until the other end of the socket is closed.

    Args:
        descriptor: The socket, which must preserve message boundaries.
        attached: Whether to kill a fork's process group when the fork exits, its client closes the status socket, or
            the server's standard input ends. The latter also ends the server.
        on_exit: Called in the server when a fork has exited, before its client is notified.

    Returns:
        In each fork, its request; in the server, None.
    """
    import keras  # noqa: F401
    import tensorflow  # noqa: F401

    # Garbage collections in the forks skip frozen objects, whose memory therefore stays shared.
    gc.collect()
    gc.freeze()
    running: dict[int, Request] = {}
    watched: dict[int, int] = {}  # Process IDs by status descriptor.
    woken, wakes = socket.socketpair()
    wakes.setblocking(False)
    # Python writes to the wake-up descriptor only for signals that have a handler.
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    signal.set_wakeup_fd(wakes.fileno(), warn_on_full_buffer=False)
    with socket.socket(fileno=descriptor) as control, woken, wakes:
        while True:
            ready, _, _ = select.select(
                [control, woken, *([sys.stdin, *watched] if attached else [])], [], []
            )
            for pid in (
                running if sys.stdin in ready else [watched.pop(one) for one in ready if one in watched]
            ):
                # A new fork may not have its own group yet.
                _kill(os.kill, pid)
                _kill(os.killpg, pid)
            if sys.stdin in ready:
                return None
            if woken in ready:
                woken.recv(4096)
                for pid in list(running):
                    has_exited, code = os.waitpid(pid, os.WNOHANG)
                    if has_exited:
                        request = running.pop(pid)
                        watched.pop(request.status, None)
                        if attached:
                            _kill(os.killpg, pid)
                        on_exit(request)
                        _report(request, f"code {os.waitstatus_to_exitcode(code)}")
            if control not in ready:
                continue
            text, descriptors, _, _ = socket.recv_fds(control, _MAX_REQUEST_BYTES, _MAX_DESCRIPTORS)
            if not text:
                return None
            request = Request(json.loads(text), descriptors[0], descriptors[1:])
            if (pid := os.fork()) == 0:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                for other in running.values():
                    os.close(other.status)
                os.setsid()
                _report(request, f"pid {os.getpid()}")
                return request
            for one in request.descriptors:
                os.close(one)
            running[pid], watched[request.status] = request, pid


def _report(request: Request, line: str) -> None:
    """Writes this process's only status line. The client may have exited."""
    with contextlib.suppress(ConnectionError):
        os.write(request.status, f"{line}\n".encode())
    os.close(request.status)


def _kill(send: Callable[[int, int], None], pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        send(pid, signal.SIGKILL)
