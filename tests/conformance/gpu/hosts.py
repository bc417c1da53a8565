"""Runs commands and functions on a host with GPUs, real or emulated. The fixtures in conftest.py provide it."""

import contextlib
import ctypes
import os
import pkgutil
import runpy
import subprocess
import sys
import tempfile
import time
from unittest import mock

import psutil
import pytest
import tensorflow as tf
from tensorflow.python.eager import context

from tests.support import gpu_emulator as emulator
from tests.support import preloaded
from tfdist_ext._src.tools.testing import worker_process
from tfdist_ext.testing import WorkerGroup

# Set by .ci/run and .ci/full, where a missing prerequisite is a failure.
REQUIRED = "EMULATED_GPUS_REQUIRED"
_MAX_IDLE_GROUPS = 3
_POLL_SECONDS = 0.2


class GpuHost(contextlib.ExitStack):
    """A host with as many GPUs as each job asks for. Closing it ends its processes.

    Args:
        use_real_gpus: Whether jobs run on this machine's GPUs if it has enough. All others run on the emulator.
    """

    def __init__(self, *, use_real_gpus):
        super().__init__()
        self._real = _real_gpus() if use_real_gpus else []
        self._idle = {}
        self.callback(lambda: [stack.close() for stack, _ in self._idle.values()])

    def run(self, *command, num_gpus=2, launch=None, timeout_seconds=300, check=True, **options):
        """Runs a command to its end, and kills whatever it leaves running.

        Args:
            *command: The program and its arguments. A first argument of "-c", "-m" or a `.py` file is run by Python.
            num_gpus: GPUs of the whole host.
            launch: Flags of `tfdist-ext run`, such as "--workers 2", to start the command as a cluster.
            timeout_seconds: The deadline, after which the test fails.
            check: Whether a nonzero exit code fails the test.
            **options: Those of `environment`.

        Returns:
            A `subprocess.CompletedProcess` whose `stdout` includes the standard error.
        """
        command = [str(part) for part in command]
        if command[0] in ("-c", "-m") or command[0].endswith(".py"):
            command.insert(0, sys.executable)
        if launch is not None:
            command = [
                sys.executable,
                "-m",
                "tfdist_ext",
                "run",
                *launch.split(),
                "--",
                *command,
            ]
        with self.environment(num_gpus, **options), tempfile.TemporaryFile("w+", errors="replace") as file:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
            code = _wait_and_clean_up(process, timeout_seconds)
            file.seek(0)
            output = file.read()
        assert code is not None, f"{command} did not end within {timeout_seconds} s:\n{output[-8000:]}"
        assert code == 0 or not check, f"{command} exited with {code}:\n{output[-8000:]}"
        return subprocess.CompletedProcess(command, code, output)

    @contextlib.contextmanager
    def environment(self, num_gpus, *, numerics=False, preload=True, variables=None):
        """Gives GPUs to the programs that this process starts within the block.

        Args:
            num_gpus: GPUs of the whole host.
            numerics: Whether emulated GPUs use TensorFloat-32 and apply atomic updates in a random order.
            preload: Whether programs are forked from a process that has imported TensorFlow.
            variables: Further environment variables.
        """
        with (
            preloaded.everywhere() if preload else contextlib.nullcontext(),
            self._host(num_gpus, numerics) as (own, _),
            mock.patch.dict(os.environ),
        ):
            os.environ.pop("CUDA_VISIBLE_DEVICES", None)
            os.environ.update(own | (variables or {}))
            yield

    def call(
        self, function, *, num_workers=1, gpus_per_worker=2, fresh=False, timeout_seconds=240, **arguments
    ):
        """Calls a function on each worker of a cluster, whose processes later calls of the same shape reuse.

        Args:
            function: A function at the top level of a module. It creates its strategy itself.
            num_workers: Number of processes. Several have a `TF_CONFIG`, which is the same in every call.
            gpus_per_worker: GPUs that each of them sees. Workers do not share GPUs.
            fresh: Whether to use new processes and end them afterwards, for a function that changes them for good.
            timeout_seconds: The deadline, after which the error has the workers' stacks.
            **arguments: Numbers, strings, arrays, lists and dictionaries for the function, which may also return
                those. `numerics`, as in `environment`, is not passed on.

        Returns:
            The results by rank.
        """
        shape = num_workers, gpus_per_worker
        if fresh or shape not in self._idle:
            stack = contextlib.ExitStack()
            group = stack.enter_context(self.workers(*shape))
        else:
            stack, group = self._idle.pop(shape)
        with stack:
            name = f"{function.__module__}:{function.__qualname__}"
            numerics = arguments.pop("numerics", False)
            results = group.run(
                _call, timeout_seconds=timeout_seconds, name=name, numerics=numerics, given=arguments
            )
            if not fresh:
                self._idle[shape] = stack.pop_all(), group
        if len(self._idle) > _MAX_IDLE_GROUPS:
            self._idle.pop(next(iter(self._idle)))[0].close()
        return results

    @contextlib.contextmanager
    def workers(self, num_workers, gpus_per_worker):
        """Yields a new `tfdist_ext.testing.WorkerGroup` with GPUs, for a test that kills or stops workers."""
        with self._host(num_workers * gpus_per_worker) as (own, gpus), WorkerGroup([]) as group:
            own.pop("PYTHONPATH", None)
            for rank in range(num_workers):
                visible = ",".join(gpus[rank * gpus_per_worker : (rank + 1) * gpus_per_worker])
                group.processes.append(_start_worker(own | {"CUDA_VISIBLE_DEVICES": visible}))
            group.run(_attach, num_workers=num_workers)
            yield group

    @contextlib.contextmanager
    def _host(self, num_gpus, numerics=False):
        """Yields the environment variables of the host, and the CUDA identifiers of its GPUs."""
        if self._real and num_gpus <= len(self._real):
            yield {"CUDA_VISIBLE_DEVICES": ",".join(self._real[:num_gpus])}, self._real[:num_gpus]
            return
        if reason := emulator.why_not():
            (pytest.fail if os.environ.get(REQUIRED) else pytest.skip)(reason)
        with emulator.host(num_gpus, numerics=numerics) as variables:
            yield variables, [str(gpu) for gpu in range(num_gpus)]


def _real_gpus():
    count = 0 if "EMULATED_GPUS" in os.environ else len(tf.config.list_physical_devices("GPU"))
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return visible.split(",")[:count] if visible else [str(gpu) for gpu in range(count)]


def _wait_and_clean_up(process, timeout_seconds):
    """Returns the exit code, or None after the deadline. Descendants are collected early, before they are orphans."""
    deadline, started = time.monotonic() + timeout_seconds, {psutil.Process(process.pid): None}
    try:
        while process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(psutil.Error):
                started |= dict.fromkeys(psutil.Process(process.pid).children(recursive=True))
            time.sleep(_POLL_SECONDS)
        return process.returncode
    finally:
        for one in started:
            with contextlib.suppress(psutil.Error):
                one.kill()
        process.wait()


def _start_worker(own):
    """Starts a worker with further variables, which override the pool's rule that hides all GPUs."""
    fork = worker_process.ForkedProcess

    def fork_with_gpus(job, *, num_devices, variables):
        return fork(job, num_devices=num_devices, variables=variables | own)

    with mock.patch.object(worker_process, "ForkedProcess", fork_with_gpus):
        return worker_process.WorkerProcess()


# The functions below run in the workers.
_cluster = {}


def _attach(num_workers):
    if num_workers > 1:
        _cluster["TF_CONFIG"] = os.environ["TF_CONFIG"]
    if loader := os.environ.get("EMULATOR_LOADER"):
        runpy.run_path(loader)
        # The worker has already listed its devices.
        context.context()._initialize_physical_devices(reinitialize=True)


def _call(name, numerics, given):
    # A process that has started TensorFlow's collectives keeps their cluster.
    del os.environ["TF_CONFIG"]
    os.environ.update(_cluster)
    if library := os.environ.get("EMULATED_GPU_LIBRARY"):
        ctypes.CDLL(library).set_numerics(numerics)
    return pkgutil.resolve_name(name)(**given)
