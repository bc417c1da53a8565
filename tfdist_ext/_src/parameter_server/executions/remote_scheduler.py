"""The chief's view of the scheduler of one epoch on the first parameter server."""

from __future__ import annotations

import json
import threading
import time
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server import scheduling
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS
from tfdist_ext._src.parameter_server.update_policies.leases import Leases
from tfdist_ext._src.parameter_server.update_policies.moving import MovableLedger


def ask(*request: Any) -> Any:
    """Sends a request to `scheduling.Service.ask`, from any thread."""
    with compat.own_executor(), tf.device(FIRST_PS):
        text = tf.constant(json.dumps(request, default=lambda number: number.item()))
        (answer,) = tf.raw_ops.PyFunc(input=[text], token=scheduling.ASK, Tout=[tf.string])
        return scheduling.loads(answer.numpy())


def is_available() -> bool:
    """Returns whether the first server has a scheduler. A plain `tf.distribute.Server` has none."""
    try:
        ask("ping", 0)
    except (tf.errors.InvalidArgumentError, tf.errors.InternalError, tf.errors.UnknownError):
        return False
    return True


class RemoteScheduler:
    """Lends a ledger to the server for one epoch at a time.

    It is also the lock of that ledger and of the epoch's leases: entering it copies them from the server if a run has
    changed them, so that checkpoints and statistics pay for the transfer, and other executions do not.

    Args:
        ledger: The chief's copy of the accounts.

    Attributes:
        epoch: The number of the current or last epoch, unique in the cluster.
    """

    _epochs = iter(range(1, 2**62))

    def __init__(self, ledger: MovableLedger):
        self.epoch = 0
        self._ledger = ledger
        self._leases: Leases | None = None
        self._lock = threading.RLock()
        self._num_runs = self._num_runs_copied = 0
        self._attempt = self._num_reports = 0
        self._executor = compat.synchronous_executor()
        self._request: tuple[str, tf.Tensor] | None = None
        self._least_delay = self._clock_offset = 0.0

    def open(self, leases: Leases, **arguments: Any) -> None:
        """Opens an epoch on the server; see `scheduling.Service`."""
        with self._lock:
            self.epoch, self._attempt, self._num_reports = next(self._epochs), 0, 0
            state = {"accounts": self._ledger.hand_over(), "leases": leases.hand_over()}
            ask("open", self.epoch, {**state, **arguments})
            self._leases, self._num_runs_copied, self._least_delay = leases, self._num_runs, float("inf")

    def run(self, function: Any, *request: Any) -> tuple[dict[str, Any], list[tf.Tensor]]:
        """Calls `ServerLoop.run`. Returns its report, with the server's `clock_offset`, and the logs."""
        text = json.dumps([self.epoch, self._attempt, *request])
        try:
            with compat.executing_on(self._executor), tf.device(FIRST_PS):
                if self._request is None or self._request[0] != text:
                    self._request = text, tf.constant(text)
                called = time.time()
                encoded, *logs = function(self._request[1])
                returned = time.time()
                report = json.loads(encoded.numpy())
        finally:
            self._executor.clear_error()
            self._num_runs += 1
        self._num_reports += 1
        # The run lies within the call, so the shortest round trip gives the best estimate.
        delay = (returned - called - (report["ended"] - report["began"])) / 2
        if delay < self._least_delay:
            self._least_delay, self._clock_offset = delay, called + delay - report["began"]
        return {**report, "clock_offset": self._clock_offset}, logs

    def recover(self) -> tuple[bool, dict[str, Any] | None]:
        """Returns whether the run of a failed call has begun on the server, and its report if it has ended.

        A server completes a run even if the connection to the chief breaks. One that has not begun no longer can.
        """
        self._attempt += 1
        num_runs, report = ask("last_run", self.epoch, self._attempt)
        if num_runs == self._num_reports or report is None:
            return num_runs > self._num_reports, None
        self._num_reports += 1
        return True, {**report, "clock_offset": self._clock_offset}

    def release(self) -> None:
        """Takes the accounts back from the server."""
        with self._lock:
            try:
                self._copy("release")
            finally:
                self._leases = None

    def abandon(self) -> None:
        """Keeps the last copy of the accounts, after the server was lost."""
        self._leases = None

    def _copy(self, request: str) -> None:
        if (leases := self._leases) is not None:
            num_runs, snapshot = self._num_runs, ask(request, self.epoch)
            self._ledger.take_over(snapshot["ledger"])
            leases.take_over(snapshot["leases"])
            self._num_runs_copied = num_runs

    def __enter__(self) -> None:
        self._lock.acquire()
        try:
            if self._num_runs_copied != self._num_runs:
                self._copy("snapshot")
        except BaseException:
            self._lock.release()
            raise

    def __exit__(self, *exception: object) -> None:
        self._lock.release()
