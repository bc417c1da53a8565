"""Is there a process that has TensorFlow already? Then it runs what this one was started for.

Python imports this file before it runs anything, since `tests.support.preloaded` puts its folder on the path. A
program that stays in this process gets its emulated GPUs or TPU here; see `emulators.py`.
"""

import os
import sys

# These are light, or set up Matplotlib before it is imported.
_STAY_HERE = ("tfdist_ext", "tfdist_ext._src.tools.testing.worker", "ipykernel_launcher")


def _program(arguments):
    """Returns how the program is named and its arguments, or None where it stays in this process."""
    while arguments and arguments[0] == "-u":
        arguments = arguments[1:]
    if not arguments or (arguments[0].startswith("-") and arguments[0] not in ("-m", "-c")):
        return None
    command = arguments[2:3] if arguments[1:2] == ["tfdist_ext"] else []
    imports_tensorflow = command == ["selftest"] or (command == ["inspect"] and "--verify" in arguments)
    return (
        None if arguments[0] == "-m" and arguments[1] in _STAY_HERE and not imports_tensorflow else arguments
    )


def _open_descriptors():
    found = []
    for name in os.listdir("/proc/self/fd"):
        try:
            os.fstat(int(name))
        except OSError:
            continue  # That of the listing itself.
        found.append(int(name))
    return found


def _hand_over(arguments, path):
    """Has the program run elsewhere and ends as it ends; returns if that cannot be."""
    import json
    import signal
    import socket

    descriptors = _open_descriptors()
    signals = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2}
    ignored = {number for number in signals if signal.getsignal(number) is signal.SIG_IGN}
    early, pids = [], []

    def forward(number, frame):
        try:
            os.kill(pids[0], number)
        except IndexError:
            early.append(number)
        except ProcessLookupError:
            pass

    handlers = {number: signal.signal(number, forward) for number in signals - ignored}
    order = {
        "arguments": arguments,
        "client": os.getpid(),
        "record": f"{path}-{os.getpid()}",
        "directory": os.getcwd(),
        "variables": dict(os.environ),
        "descriptors": descriptors,
        "ignored": sorted(ignored),
    }
    status, its_status = socket.socketpair()
    try:
        with its_status, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as server:
            server.connect(path)
            socket.send_fds(server, [json.dumps(order).encode()], [its_status.fileno(), *descriptors])
    except OSError:
        status.close()
        for number, handler in handlers.items():
            signal.signal(number, handler)
        return
    for what, value in map(str.split, status.makefile()):
        if what == "code":
            _end(int(value))
        pids.append(int(value))
        for number in early:
            forward(number, None)
    _end(1)


def _end(code):
    import signal

    if code < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
        signal.pause()
    os._exit(code)


if _server := os.environ.pop("PRELOADED_FORK_SERVER", None):
    _hand_over(sys.orig_argv[1:], _server)
elif os.environ.get("PRELOADED_PYTHON"):
    _found = _program(sys.orig_argv[1:])
    if _found is not None:
        _paths = os.environ["PRELOADED_PYTHON"].split(os.pathsep)
        _hand_over(_found, _paths[os.getpid() % len(_paths)])

if _loader := os.environ.get("EMULATOR_LOADER"):
    with open(_loader, "rb") as _file:
        exec(compile(_file.read(), _loader, "exec"), {"__name__": "emulator_loader"})
