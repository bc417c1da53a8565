"""Starts the processes of a detached job on one host, outside the SSH session; see `detached.py`."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import time

from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.tools.launch.project.records import JobFolder
from tfdist_ext._src.tools.launch.ssh import connection
from tfdist_ext._src.tools.launch.ssh.tls_link import TlsLink

_HANDOVER_SECONDS = 120.0
_POLL_SECONDS = 0.05


def start_agent(address: str, secret: str) -> int:
    """Starts an agent in this working directory, and returns the port at which it awaits the supervisor."""
    reserved = ReservedPorts(1)
    reserved.release()
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.create_server((address, reserved.ports[0]), family=family) as server:
        _start("agent", secret.encode(), subprocess.DEVNULL, server.fileno())
    return reserved.ports[0]


def await_supervisor(descriptor: int) -> TlsLink | None:
    """Returns the link of an agent that `start_agent` has started, or None if no supervisor comes."""
    # Tasks would inherit these as ignored from a launcher in the background, and could not be stopped with a save.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with socket.socket(fileno=descriptor) as server:
        return TlsLink.accept(server, sys.stdin.read(), _HANDOVER_SECONDS)


def start_supervisor(job: JobFolder, plan: bytes) -> None:
    """Starts the supervisor in this working directory, and returns when it has all agents.

    Raises:
        ValueError: It has failed.
    """
    with job.output.open("ab") as output:
        process = _start("detached", plan, output.fileno())
    deadline = time.monotonic() + _HANDOVER_SECONDS
    while process.poll() is None and time.monotonic() < deadline and not job.supervised.exists():
        time.sleep(_POLL_SECONDS)
    if not job.supervised.exists():
        process.kill()
        words = job.output.read_text(errors="replace").replace("[tfdist-ext]", "").split()[-100:]
        raise ValueError(f"cannot supervise the job: {' '.join(words) or 'timed out'}")


def _start(module: str, data: bytes, output: int, *descriptors: int) -> subprocess.Popen[bytes]:
    process = subprocess.Popen(
        [sys.executable, "-c", connection.program(module), *map(str, descriptors)],
        stdin=subprocess.PIPE, stdout=output, stderr=output, pass_fds=descriptors, start_new_session=True,
    )  # fmt: skip
    assert process.stdin is not None
    with process.stdin:  # Other users can read a command line.
        process.stdin.write(data)
    return process
