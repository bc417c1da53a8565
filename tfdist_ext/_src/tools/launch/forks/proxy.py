"""The process that the launcher starts in place of a task. It forwards signals to a fork, and ends as that does.

It is run by its path in isolated mode, with the server's socket, the JSON fields of the request, and the task's
command. If the server is gone, it runs that command itself. If it is killed, the server kills the fork.
"""

from __future__ import annotations

import contextlib
import json
import os
import resource
import signal
import socket
import sys

_FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)


def _signal_group(group: int, signum: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, signum)


def _end(code: int) -> None:
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # It would replace the core dump of the task.
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def main() -> None:
    """Asks for the fork, and waits for its end."""
    descriptor, names, command = int(sys.argv[1]), json.loads(sys.argv[2]), sys.argv[3:]
    ignored = [signum for signum in _FORWARDED if signal.getsignal(signum) is signal.SIG_IGN]
    if signal.SIGINT not in ignored:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    passed = {name: os.environ[name].split(":") for name in names["descriptors"] if name in os.environ}
    request = {
        "command": command,
        "variables": {name: os.environ[name] for name in names["variables"] if name in os.environ},
        "descriptors": [(name, role) for name, (role, _) in passed.items()],
        "ignored": ignored,
        "cpus": sorted(os.sched_getaffinity(0)),
    }
    status, theirs = socket.socketpair()
    descriptors = [theirs.fileno(), 0, 1, 2, *(int(number) for _, number in passed.values())]
    with contextlib.suppress(OSError), theirs, socket.socket(fileno=descriptor) as server:
        socket.send_fds(server, [json.dumps(request).encode()], descriptors)
    pid = 0
    for kind, value in map(str.split, status.makefile()):
        if kind == "code":
            _end(int(value))
        pid = int(value)
        for signum in set(_FORWARDED) - set(ignored):
            signal.signal(signum, lambda signum, _, group=pid: _signal_group(group, signum))  # type: ignore[misc]
    if not pid:
        for signum in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(signum, signal.SIG_DFL)
        os.execv(command[0], command)
    _signal_group(pid, signal.SIGKILL)  # The server has died, so nobody could report the fork's end.
    _end(-signal.SIGKILL)


if __name__ == "__main__":
    main()
