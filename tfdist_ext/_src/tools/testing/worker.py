"""What does a worker process do? It runs one function after another."""

from __future__ import annotations

import contextlib
import dataclasses
import faulthandler
import gc
import importlib
import os
import queue
import random
import signal
import socket
import sys
import threading
from typing import Any

import numpy as np

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.forks import fork_server
from tfdist_ext._src.tools.testing import messages
from tfdist_ext._src.tools.testing.outcomes import Failure

_ORPHAN_SECONDS = 10.0


def main() -> None:
    """Runs a fork server on the socket whose descriptor is the program's argument; its forks become workers."""
    if (request := fork_server.serve(int(sys.argv[1]))) is None:
        return
    job, output = request.descriptors
    for number in (1, 2):
        os.dup2(output, number)
    os.close(output)
    for name, value in request.fields["variables"].items():
        environment.set_variable(name, value)
    forget_seeds()
    serve(job, request.fields["num_devices"])


def serve(descriptor: int, num_devices: int) -> None:
    """Runs jobs until the other end of the socket is closed.

    Args:
        descriptor: Number of the file descriptor of the socket.
        num_devices: How many logical CPU devices TensorFlow gets.
    """
    # The stacks go where the output goes, also when the interpreter is stuck.
    faulthandler.register(signal.SIGUSR1, file=sys.stderr, all_threads=True)
    stream = socket.socket(fileno=descriptor).makefile("rwb")
    jobs: queue.SimpleQueue[dict[str, Any] | None] = queue.SimpleQueue()
    threading.Thread(target=_receive, args=(stream, jobs), daemon=True).start()
    _make_devices(num_devices)
    messages.write_message(stream, {"ready": True})
    while (job := jobs.get()) is not None:
        _answer(stream, job)
        if job["reset"]:
            reset()


def forget_seeds() -> None:
    """Makes random numbers as unforeseeable as in a new process."""
    import tensorflow as tf

    tf.random.set_seed(None)
    np.random.seed(None)
    random.seed(None)


def reset() -> None:
    """Forgets what a job may have left: Keras' session, names, precision, and every seed."""
    import keras
    import tensorflow as tf

    keras.config.set_floatx("float32")
    # Forgets the dtype policy too; setting one here would make later jobs deaf to their floatx.
    keras.backend.clear_session()
    tf.config.run_functions_eagerly(False)
    forget_seeds()
    # A strategy holds sockets and threads until it is collected.
    gc.collect()
    # What is left will stay: later collections, of which each job causes some, need not look at it.
    gc.freeze()


def _make_devices(num_devices: int) -> None:
    import tensorflow as tf

    devices = [tf.config.LogicalDeviceConfiguration()] * num_devices
    tf.config.set_logical_device_configuration(tf.config.list_physical_devices("CPU")[0], devices)


def _receive(stream: messages.Stream, jobs: queue.SimpleQueue) -> None:
    """Passes jobs on; when the other end is gone, ends the process even in the middle of a job."""
    try:
        while True:
            jobs.put(messages.read_message(stream))
    except (EOFError, OSError):
        jobs.put(None)
    threading.Event().wait(_ORPHAN_SECONDS)
    process_exit.exit_now(1, flushes=False)


def _answer(stream: messages.Stream, job: dict[str, Any]) -> None:
    try:
        environment.set_variable(environment.TF_CONFIG, job["tf_config"])
        answer = {"result": _load(job["function"])(**job["arguments"])}
        messages.encode(answer["result"], name="the result")
    except BaseException as error:
        answer = {"failure": dataclasses.asdict(Failure.of(error))}
    # Where the other end was closed, nobody waits for the answer.
    with contextlib.suppress(BrokenPipeError):
        messages.write_message(stream, answer)


def _load(path: str) -> Any:
    module, _, name = path.partition(":")
    found: Any = importlib.import_module(module)
    for part in name.split("."):
        found = getattr(found, part)
    return found


if __name__ == "__main__":
    main()
