"""Hands an MPI rank from a process that `mpiexec` started to a worker that the supervisor started.

MPI identifies a rank by environment variables and, in MPICH, by an inherited socket. `offer SOCKET` runs under
`mpiexec` and sends both over a Unix socket in a private directory. `take COMMAND...` receives them and becomes the
command.
"""

from __future__ import annotations

import json
import os
import pathlib
import signal
import socket
import sys
import threading
from collections.abc import Sequence

from tfdist_ext._src.cluster import environment

SOCKET = environment.MPI_SOCKET
LOCK = "lock"
_DESCRIPTOR = "PMI_FD"
_TIMEOUT_SECONDS = 60.0


def offer(path: pathlib.Path) -> None:
    """Offers this rank until the launcher releases its lock, which it also does if it is killed."""
    import fcntl  # Windows lacks it.

    listener = socket.socket(socket.AF_UNIX)
    # The launcher waits for the name, which must not appear before the socket accepts connections.
    listener.bind(f"{path}.new")
    listener.listen()
    os.rename(f"{path}.new", path)
    threading.Thread(target=_send, args=(listener,), daemon=True).start()
    with path.with_name(LOCK).open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)


def _send(listener: socket.socket) -> None:
    variables = environment.inherited()
    with listener.accept()[0] as worker:
        socket.send_fds(worker, [b"\n"], [int(variables[_DESCRIPTOR])] if _DESCRIPTOR in variables else [])
        worker.sendall(json.dumps(variables).encode())


def receive(path: str) -> dict[str, str]:
    """Returns the variables that make this process the rank that is offered at `path`."""
    with socket.socket(socket.AF_UNIX) as placeholder:
        placeholder.settimeout(_TIMEOUT_SECONDS)
        placeholder.connect(path)
        _, descriptors, _, _ = socket.recv_fds(placeholder, 1, 1)
        with placeholder.makefile("rb") as stream:
            variables = json.load(stream)
    for descriptor in descriptors:
        os.set_inheritable(descriptor, True)
        variables[_DESCRIPTOR] = str(descriptor)
    return variables


def take(command: Sequence[str]) -> None:
    """Replaces this process with the command, as the rank that was planned for it, if any."""
    variables = environment.inherited()
    if path := variables.pop(SOCKET, None):
        variables |= receive(path) | {SOCKET: ""}
    # Python ignores these, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], list(command), variables)
    except OSError as error:
        sys.stderr.write(f"cannot start {command[0]!r}: {error}\n")
        sys.exit(126)


if __name__ == "__main__":
    if sys.argv[1] == "offer":
        offer(pathlib.Path(sys.argv[2]))
    else:
        take(sys.argv[2:])
