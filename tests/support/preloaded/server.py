"""Runs Python programs in forks of a process that has imported TensorFlow. See `tests/support/preloaded/__init__.py`.

Started as `python server.py FORK_SERVER SOCKET`, with the path of the launcher's `fork_server.py` and the
descriptor of a datagram socket. It ends when its standard input does.
"""

import contextlib
import ctypes
import importlib.util
import os
import runpy
import signal
import sys


def enter_host_of(process):
    """Moves this fork to the network, names and mounts of a process, where `tfdist_ext.testing.lab` made them."""
    for kind in ("net", "uts", "mnt"):
        with open(f"/proc/{process}/ns/{kind}", "rb") as there:
            if os.fstat(there.fileno()).st_ino == os.stat(f"/proc/self/ns/{kind}").st_ino:
                continue
            # Python has `os.setns` since 3.12.
            if ctypes.CDLL(None, use_errno=True).setns(there.fileno(), 0) != 0:
                raise OSError(ctypes.get_errno(), "the namespace cannot be entered", there.name)


def become(order, descriptors):
    """Makes of this fork what a process would be that was started so."""
    # Written atomically and before the program starts, so that `pid_of` is always correct.
    with open(f"{order['record']}.tmp", "w") as file:
        file.write(str(os.getpid()))
    os.replace(file.name, order["record"])
    enter_host_of(order["client"])
    # First out of the way, so that none is written over before it is moved.
    top = max([*order["descriptors"], *descriptors]) + 1
    moved = []
    for descriptor in descriptors:
        moved.append(os.dup2(descriptor, top + len(moved)))
        os.close(descriptor)
    for descriptor, number in zip(moved, order["descriptors"], strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(order["variables"])
    os.chdir(order["directory"])
    for number in order["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    if os.environ.get("PYTHONUNBUFFERED"):
        sys.stdout.reconfigure(write_through=True)
    import numpy as np

    np.random.seed(None)
    if loader := os.environ.get("EMULATOR_LOADER"):
        runpy.run_path(loader)


def run(arguments):
    """Runs a module, a text or a file as the main program."""
    # The program's names take the place of those of this file.
    path, argv, modules, run_module = sys.path, sys.argv, sys.modules, runpy._run_module_as_main
    kind, name, text = arguments[0], arguments[0], None
    more = [entry for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    own = os.getcwd() if kind in ("-m", "-c") else os.path.dirname(os.path.abspath(kind))
    path[:] = [own, *more, *(entry for entry in path[1:] if entry not in more)]
    argv[:] = [kind, *arguments[2:]] if kind in ("-m", "-c") else arguments
    if kind == "-c":
        name, text = "<string>", arguments[1]
    elif kind != "-m":
        with open(kind, "rb") as file:
            text = file.read()
    main = modules["__main__"].__dict__
    for own in [own for own in main if own not in ("__name__", "__builtins__")]:
        del main[own]
    if kind == "-m":
        run_module(arguments[1])
    else:
        main.update(__file__=name, __doc__=None, __spec__=None, __loader__=None, __package__=None)
        exec(compile(text, name, "exec"), main)


def remove_record(request):
    """Process IDs are reused, so a stale record could direct a signal to an unrelated process."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(request.fields["record"])


def main():
    """Loads the fork server without its package, which each program imports under its own environment."""
    spec = importlib.util.spec_from_file_location("fork_server", sys.argv[1])
    fork_server = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(fork_server)
    request = fork_server.serve(int(sys.argv[2]), attached=True, on_exit=remove_record)
    if request is not None:
        become(request.fields, request.descriptors)
        run(request.fields["arguments"])


if __name__ == "__main__":
    main()
