"""Starts the fork servers of one host, and rewrites the commands of tasks to use them."""

from __future__ import annotations

import json
import pathlib
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import gpus
from tfdist_ext._src.cluster.host.tpu_chips import find_tpu
from tfdist_ext._src.cluster.lifecycle import completion

TASK_ARGUMENTS = ("-m", "tfdist_ext._src.tools.launch.commands.train")
_FOLDER = pathlib.Path(__file__).parent
# No import reads these. Tasks share a server only if all their other variables are equal.
_OF_ONE_TASK = (
    environment.TF_CONFIG,
    environment.RESTART_COUNT,
    environment.ELASTIC_MODE_FILE,
    environment.REPLACEMENT,
    completion.COMPLETION_FILE,
    gpus.VISIBLE_DEVICES,
    gpus.SHARE,
)
_CLOSE_SECONDS = 0.5


class _Server(NamedTuple):
    process: subprocess.Popen[bytes]
    requests: socket.socket


class ForkServers:
    """The servers of a job on this host. They end with this process."""

    def __init__(self) -> None:
        self._servers: dict[str, _Server] = {}

    def adapt(self, command: Sequence[str], variables: Mapping[str, str]) -> tuple[Sequence[str], list[int]]:
        """Returns what to start for a task, and the descriptors that it must inherit."""
        is_requested = variables.get(environment.FORK_TASKS) == "1" and sys.platform == "linux"
        # Importing TensorFlow takes a TPU for the process.
        if not is_requested or tuple(command[1:3]) != TASK_ARGUMENTS or find_tpu()[0] is not None:
            return command, []
        shared = {name: value for name, value in variables.items() if name not in _OF_ONE_TASK}
        shared.pop(environment.INPUT_RECORD, None)
        key = json.dumps([command[0], shared], sort_keys=True)
        if key not in self._servers:
            self._servers[key] = _start(command[0], shared)
        descriptor = self._servers[key].requests.fileno()
        names = json.dumps({"variables": _OF_ONE_TASK, "descriptors": [environment.INPUT_RECORD]})
        proxy = [command[0], "-I", "-S", str(_FOLDER / "proxy.py"), str(descriptor), names]
        return [*proxy, *command], [descriptor]

    def close(self) -> None:
        """Ends the servers, which kill the forks that are left."""
        while self._servers:
            process, requests = self._servers.popitem()[1]
            requests.close()
            try:
                process.communicate(timeout=_CLOSE_SECONDS)
            except subprocess.TimeoutExpired:  # It is still importing.
                process.kill()
                process.wait()


def _start(python: str, variables: Mapping[str, str]) -> _Server:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        # If an import fails, the tasks start without the server, and show the error.
        process = subprocess.Popen(
            [python, str(_FOLDER / "task_server.py"), str(theirs.fileno())],
            env={**variables, environment.KERAS_BACKEND: "tensorflow"},
            pass_fds=[theirs.fileno()],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    return _Server(process, ours)
