"""Runs on the chief: disconnects a worker in the middle of a call that ends only when the program lets it."""

import contextlib
import os
import signal
import threading
import time
from unittest import mock

import numpy as np
import tensorflow as tf

from tests.parameter_server.jobs.counting import (
    DEADLINE_SECONDS,
    counting_model,
    listening_to_events,
    rows,
    send,
    strategy_of_all,
)
from tfdist_ext._src.base import compat
from tfdist_ext._src.base.compat import worker_contexts
from tfdist_ext._src.parameter_server.engine import worker_threads

WORKER = "/job:worker/replica:0/task:1/device:CPU:0"
RETURNED = ("worker_returned", "worker:1")


def _wait_until(condition):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(0.02)


def _read_from_worker():
    """Returns 3.0 by way of the worker, or the first line of the error."""
    try:
        with compat.own_executor(), tf.device(WORKER):
            return float(tf.constant(3.0))
    except tf.errors.AbortedError as error:
        return compat.first_line(error)


@contextlib.contextmanager
def _abandoned_call(strategy, pids, path, kept):
    """Stops the worker during a call until it is lost, and resumes it. The call lasts until the block ends."""

    def call():
        with contextlib.suppress(tf.errors.UnavailableError), compat.own_executor(), tf.device(WORKER):
            tf.io.write_file(path, "x" * 2**21)  # More than a pipe holds.

    members = strategy.worker_threads.members
    os.mkfifo(path)
    threading.Thread(target=call, daemon=True).start()
    with open(path) as pipe:
        with mock.patch.object(members, "timeout_seconds", 5.0):
            send(pids, signal.SIGSTOP, 1)
            kept.wait_for("worker_lost", "worker:1")()
        send(pids, signal.SIGCONT, 1)
        yield
        pipe.read()


def rejoin_after_the_call(pids, path):
    """Ends the call once the chief is seen to wait for it, or has reconnected without waiting."""
    strategy = strategy_of_all()
    with (
        listening_to_events() as kept,
        mock.patch.object(worker_threads, "_OLD_CALLS_SECONDS", 3600.0),
        mock.patch.object(worker_contexts, "_has_session", wraps=worker_contexts._has_session) as poll,
    ):
        with _abandoned_call(strategy, pids, path, kept):
            _wait_until(lambda: poll.call_count >= 3 or RETURNED in kept.seen)
            too_early = RETURNED in kept.seen
        kept.wait_for(*RETURNED)()
    return {"rejoined_during_the_call": too_early, "read": _read_from_worker()}


def rejoin_during_the_call(pids, path, num_rows=8):
    """Lets the call outlast the chief's wait for it, and predicts afterwards."""
    strategy = strategy_of_all()
    with (
        listening_to_events() as kept,
        mock.patch.object(worker_threads, "_OLD_CALLS_SECONDS", 0.0),
        _abandoned_call(strategy, pids, path, kept),
    ):
        kept.wait_for(*RETURNED)()
    _wait_until(lambda: _read_from_worker() != 3.0)
    error = _read_from_worker()
    model = counting_model(strategy, num_rows)
    model.set_weights([np.arange(num_rows, dtype=np.float32)[:, None]])
    with listening_to_events() as kept:
        predicted = model.predict(rows(num_rows), verbose=0)[:, 0].tolist()
        kept.wait_for(*RETURNED)()
    return {"error": error, "predicted": predicted, "read": _read_from_worker()}
