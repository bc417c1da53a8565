"""Runs Python programs in forks of a process that has imported TensorFlow. See `tests/preloaded/__init__.py`.

Started as `python server.py SOCKET`; it ends when its standard input does. Forking is safe: the process has one
thread, and TensorFlow starts its own when it is first used, which is in the forks.
"""

import contextlib
import ctypes
import gc
import json
import os
import runpy
import selectors
import signal
import socket
import struct
import sys


class Server:
    """Forks for everybody who asks, and tells them how their forks end."""

    def __init__(self, path):
        self._path = path
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(path)
        self._listener.listen(64)
        self._woken, self._wakes = socket.socketpair()
        self._running = {}
        self._records = {}
        self._selector = selectors.DefaultSelector()
        for file in (sys.stdin, self._listener, self._woken):
            self._selector.register(file, selectors.EVENT_READ)

    def serve(self):
        """Returns in each fork what it is to run; in this process None, at its end."""
        for end in (self._woken, self._wakes):
            end.setblocking(False)
        # A handler has to be there for the wake-up to be sent.
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        signal.set_wakeup_fd(self._wakes.fileno(), warn_on_full_buffer=False)
        while True:
            for key, _ in self._selector.select():
                if key.fileobj is sys.stdin:
                    for pid in self._running:
                        kill(pid)
                    return None
                if key.fileobj is self._woken:
                    self._woken.recv(4096)
                    self._report_ends()
                elif key.fileobj is self._listener:
                    found = self._fork()
                    if found is not None:
                        return found
                elif key.data in self._running:
                    # Nobody waits for the fork any more: whoever did was killed.
                    self._selector.unregister(key.fileobj)
                    kill(key.data)

    def _fork(self):
        connection, _ = self._listener.accept()
        length, descriptors, _, _ = socket.recv_fds(connection, 4, 64)
        with connection.makefile("rb") as stream:
            text = stream.read(int.from_bytes(length, "little"))
        if not text:
            for descriptor in descriptors:
                os.close(descriptor)
            connection.close()
            return None
        asking, _, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
        record = f"{self._path}-{asking}"
        pid = os.fork()
        if pid == 0:
            # The fork writes the record, atomically, so that `pid_of` is correct before the program starts.
            with open(f"{record}.tmp", "w") as file:
                file.write(str(os.getpid()))
            os.replace(f"{record}.tmp", record)
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            ours = (self._selector, self._listener, self._woken, self._wakes, connection)
            for file in (*ours, *self._running.values()):
                file.close()
            enter_host_of(asking)
            return json.loads(text), descriptors
        for descriptor in descriptors:
            os.close(descriptor)
        # The client can be killed at any time, and the server must outlive it.
        with contextlib.suppress(OSError):
            connection.sendall(f"{pid}\n".encode())
        self._records[pid] = record
        self._running[pid] = connection
        self._selector.register(connection, selectors.EVENT_READ, pid)
        return None

    def _report_ends(self):
        for pid in list(self._running):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if not ended:
                continue
            with contextlib.suppress(ProcessLookupError):
                # What it left behind is in nobody else's group.
                os.killpg(pid, signal.SIGKILL)
            with contextlib.suppress(FileNotFoundError):
                # Process IDs are reused, so a stale record could direct a signal to an unrelated process.
                os.unlink(self._records.pop(pid))
            connection = self._running.pop(pid)
            with contextlib.suppress(OSError):
                connection.sendall(f"{os.waitstatus_to_exitcode(status)}\n".encode())
            with contextlib.suppress(KeyError):
                self._selector.unregister(connection)
            connection.close()


def kill(pid):
    """Kills a fork with its children, whether or not it has a group of its own already."""
    for send in (os.killpg, os.kill):
        with contextlib.suppress(ProcessLookupError):
            send(pid, signal.SIGKILL)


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
    os.setsid()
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


def main():
    """Imports what takes seconds, then forks."""
    server = Server(sys.argv[1])
    import keras  # noqa: F401
    import tensorflow  # noqa: F401

    # What is imported is not looked at by any collection of any fork, and stays one copy in memory.
    gc.collect()
    gc.freeze()
    found = server.serve()
    if found is not None:
        become(*found)
        run(found[0]["arguments"])


if __name__ == "__main__":
    main()
