"""The program that imports TensorFlow and Keras once, and whose forks become tasks.

It is run by its path, with the descriptor of its socket. Each fork imports this package and the script itself, so
changes of those always take effect. After a change of a library, it starts a new interpreter instead.
"""

from __future__ import annotations

import contextlib
import importlib
import io
import os
import signal
import sys
import threading
import types
from typing import Any

_DEVICES = ("/dev/nvidia", "/dev/accel", "/dev/vfio", "/dev/kfd", "/dev/dri", "/dev/dxg")
_STOPS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def _stamps(paths: list[str]) -> list[int | None]:
    found: list[int | None] = []
    for path in paths:
        try:
            found.append(os.stat(path).st_ctime_ns)
        except OSError:
            found.append(None)
    return found


def _can_fork() -> bool:
    """Returns False if an import has opened an accelerator or started a thread, which a fork would not inherit."""
    opened = (os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd"))
    return threading.active_count() == 1 and not any(path.startswith(_DEVICES) for path in opened)


def _take_place_of(proxy: dict[str, Any], descriptors: list[int]) -> None:
    """Gives this fork the streams, signals and CPUs of its proxy, and the variables that are the task's own."""
    for number, stream in enumerate((sys.stdin, sys.stdout, sys.stderr)):
        if number and isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(line_buffering=number == 2 or os.isatty(descriptors[number]))
        os.dup2(descriptors[number], number)
        os.close(descriptors[number])
    for name, value in proxy["variables"].items():
        os.environ[name] = value
    for (name, role), descriptor in zip(proxy["descriptors"], descriptors[3:], strict=True):
        os.environ[name] = f"{role}:{descriptor}"
    for signum in _STOPS:
        default = signal.default_int_handler if signum == signal.SIGINT else signal.SIG_DFL
        signal.signal(signum, signal.SIG_IGN if signum in proxy["ignored"] else default)
    with contextlib.suppress(OSError):
        os.sched_setaffinity(0, proxy["cpus"])


def main() -> Any:
    """Serves until the launcher ends. In a fork, returns the exit code of the task."""
    serve = importlib.import_module("fork_server").serve
    del sys.modules["fork_server"]
    sys.path[0] = os.getcwd()  # As for `python -m`.
    # A scheduler signals every process of a job, and the tasks may need time to save.
    for signum in _STOPS:
        signal.signal(signum, signal.SIG_IGN)
    import keras  # noqa: F401
    import numpy as np

    modules = [vars(module) for module in list(sys.modules.values()) if isinstance(module, types.ModuleType)]
    paths = [module["__file__"] for module in modules if module.get("__file__")]
    stamps = _stamps(paths)
    if not _can_fork() or (request := serve(int(sys.argv[1]), attached=True)) is None:
        os._exit(0)
    _take_place_of(request.fields, request.descriptors)
    command = request.fields["command"]
    if _stamps(paths) != stamps:
        os.execv(command[0], command)
    np.random.seed(None)
    sys.argv[:] = command[2:]
    return importlib.import_module(command[2]).main(command[3:])


if __name__ == "__main__":
    sys.exit(main())
