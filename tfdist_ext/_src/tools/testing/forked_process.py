"""How does a test hold a process that another process has forked?"""

from __future__ import annotations

import json
import os
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.cluster import environment

# Two that hash texts differently, as processes do that are started one by one: what depends on the order of a set
# differs between the workers of a group, and is seen.
_HASH_SEEDS = ("1", "2")
START_SECONDS = 120.0
_CLOSE_SECONDS = 5.0
_CODE_OF_A_LOST_FORK_SERVER = 1
# What Python, TensorFlow, Keras and the libraries below them read while they are imported.
_READ_AT_IMPORT = ("CUDA", "HOME", "KERAS", "LD_", "MKL", "OMP", "OPENBLAS", "PYTHON", "TF_", "XLA")


class ForkedProcess:
    """A worker process with the methods of `subprocess.Popen` that `WorkerProcess` uses.

    Attributes:
        stdout: What it writes, as text.
        returncode: Its exit code, negative for a signal; None while it runs, or as long as nobody has asked.
    """

    def __init__(self, job: socket.socket, *, num_devices: int, variables: Mapping[str, str]):
        """Asks for a process; it begins once the process that forks it has imported TensorFlow.

        Args:
            job: The worker's end of the socket from which it takes its jobs.
            num_devices: Its logical CPU devices.
            variables: Its own environment variables, beside those that this process has.
        """
        self.returncode: int | None = None
        self._pid: int | None = None
        # Held while the exit code is read, which comes once: several threads ask for it.
        self._lock = threading.Lock()
        self._text = b""
        output, its_output = os.pipe()
        self._status, its_status = os.pipe()
        self.stdout = os.fdopen(output, errors="replace")
        try:
            _NURSERIES.send(num_devices, variables, [its_status, job.fileno(), its_output])
        finally:
            os.close(its_output)
            os.close(its_status)

    def __del__(self) -> None:
        os.close(self._status)

    @property
    def pid(self) -> int:
        """Number of the process, and of its process group; waits until it began.

        Raises:
            ProcessLookupError: It never began.
            TimeoutError: It has not begun for two minutes.
        """
        deadline = time.monotonic() + START_SECONDS
        while self._pid is None and self.returncode is None:
            if not self._read(max(0.0, deadline - time.monotonic())):
                raise TimeoutError(f"TensorFlow was not imported for a worker within {START_SECONDS:.0f} s.")
        if self._pid is None:
            raise ProcessLookupError(
                "The process that imports TensorFlow for the workers ended; see its output."
            )
        return self._pid

    def poll(self) -> int | None:
        """Returns the exit code; None if the process still runs."""
        while self.returncode is None and self._read(0.0):
            pass
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Waits for the end of the process.

        Args:
            timeout: Seconds, at most.

        Returns:
            Its exit code.

        Raises:
            subprocess.TimeoutExpired: It still runs.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        while self.returncode is None:
            rest = None if deadline is None else max(0.0, deadline - time.monotonic())
            if not self._read(rest) and rest == 0.0:
                raise subprocess.TimeoutExpired("a worker process", timeout or 0.0)
        return self.returncode

    def _read(self, timeout_seconds: float | None) -> bool:
        """Takes in what was told of the process; returns whether there was something."""
        if not select.select([self._status], [], [], timeout_seconds)[0]:
            return False
        with self._lock:
            # Another thread may have read it meanwhile.
            if self.returncode is None and select.select([self._status], [], [], 0.0)[0]:
                self._take(os.read(self._status, 4096))
        return True

    def _take(self, data: bytes) -> None:
        *lines, self._text = (self._text + data).split(b"\n")
        for line in lines:
            what, value = line.split()
            if what == b"pid":
                self._pid = int(value)
            else:
                self.returncode = int(value)
        if not data:
            self.returncode = _CODE_OF_A_LOST_FORK_SERVER


class _Nurseries:
    """The processes that fork workers, started when they are first needed; they end with this process."""

    def __init__(self) -> None:
        # Held while a worker is ordered: requests and changes of the environment have one order.
        self._lock = threading.Lock()
        self._environment: dict[str, str] = {}
        self._running: list[tuple[subprocess.Popen, socket.socket]] = []
        self._num_orders = 0

    def send(self, num_devices: int, own_variables: Mapping[str, str], descriptors: list[int]) -> None:
        """Orders a worker, with the variables that this process has now, from the fork server whose turn it is."""
        variables = _environment()
        with self._lock:
            changed = {
                name: variables.get(name)
                for name in variables.keys() | self._environment.keys()
                if variables.get(name) != self._environment.get(name)
            }
            # What was imported under other variables may be another TensorFlow.
            is_other = any(name.startswith(_READ_AT_IMPORT) for name in changed)
            if is_other or any(one.poll() is not None for one, _ in self._running):
                self._close()
                self._environment, changed = variables, {}
                self._running = [_start({"PYTHONHASHSEED": seed, **variables}) for seed in _HASH_SEEDS]
                process_exit.register(process_exit.Stage.CLOSE, self.close)
            _, control = self._running[self._num_orders % len(self._running)]
            self._num_orders += 1
            order = {"num_devices": num_devices, "variables": {**changed, **own_variables}}
            socket.send_fds(control, [json.dumps(order).encode()], descriptors)

    def close(self) -> None:
        """Ends them; workers go on until their own sockets are closed."""
        with self._lock:
            self._close()

    def _close(self) -> None:
        for _, control in self._running:
            control.close()
        for process, _ in self._running:
            try:
                process.wait(_CLOSE_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._running = []


def _start(variables: dict[str, str]) -> tuple[subprocess.Popen, socket.socket]:
    # A message stays one message.
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-m", "tfdist_ext._src.tools.testing.worker", str(theirs.fileno())],
            env=variables,
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
    return process, ours


def _environment() -> dict[str, str]:
    variables = environment.inherited()
    # Set by pytest anew for every test.
    variables.pop("PYTEST_CURRENT_TEST", None)
    variables.pop(environment.TF_CONFIG, None)
    variables.setdefault("TF_CPP_MIN_LOG_LEVEL", "2")
    return {
        **variables,
        # The worker finds what this process finds, wherever it was started.
        "PYTHONPATH": os.pathsep.join(path or os.getcwd() for path in sys.path),
        "PYTHONUNBUFFERED": "1",
        "CUDA_VISIBLE_DEVICES": "-1",
        "OMP_NUM_THREADS": "1",
    }


_NURSERIES = _Nurseries()
