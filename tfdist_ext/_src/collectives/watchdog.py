"""Aborts TensorFlow's collectives when a worker is lost or a deadline passes.

TensorFlow's own timeout keeps threads asleep for its whole duration, for every collective that has run. Here the graph
counts its collectives in two host variables, and one thread polls them.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar

import tensorflow as tf

from tfdist_ext._src.base import compat, errors, process_exit
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.process_group import ProcessGroup

NAME_SCOPE = "collective_watchdog"
_HOST = "/device:CPU:0"
_COLLECTIVE = "TensorFlow's all-reduce"
_POLL_SECONDS = 0.5
# How far TensorFlow's connections and those of the process group may lag behind each other.
_GRACE_SECONDS = 5.0

_Result = TypeVar("_Result")


class Watchdog:
    """Monitors the TensorFlow collectives of this process until it exits.

    Args:
        group: The workers; its connections detect a lost one.
        timeout_seconds: Deadline of a collective.

    Attributes:
        failure: Why the collectives failed, or None. They cannot be used again in this process.
    """

    def __init__(self, group: ProcessGroup, timeout_seconds: float):
        self.failure: errors.CollectiveError | None = None
        self._group = group
        self._task = group.task_names[group.rank]
        self._timeout_seconds = timeout_seconds
        with tf.device(_HOST):
            self._started = tf.Variable(0, dtype=tf.int64, trainable=False)
            self._finished = tf.Variable(0, dtype=tf.int64, trainable=False)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._poll, name="tfdist_ext watchdog", daemon=True)
        self._thread.start()
        # A thread that returns from TensorFlow during interpreter shutdown aborts the process.
        process_exit.register(process_exit.Stage.STOP_WORK, self._stop)

    def watch(self, host: HostCollectives, inputs: Any, launch: Callable[[], _Result]) -> _Result:
        """Runs or traces collectives in program order. Their deadline starts when `inputs` are computed.

        NCCL can deadlock unless all workers use their communicators in one order, and TensorFlow orders only the
        collectives of one communicator. `tf.function` runs the read of a counter after its last assignment, which
        extends the order across branches, loops and nested functions.
        """
        for observer in self._group.observers:
            if tf.executing_eagerly():
                observer.submitting("step")
            else:
                observer.bypassing()
        with tf.name_scope(NAME_SCOPE), tf.device(_HOST):
            with host.after_earlier_collectives():
                turn = self._finished.read_value()
            with tf.control_dependencies([turn, *_tensors(inputs)]):
                number = tf.convert_to_tensor(self._started.assign_add(1))
        # Not after `number`, so that the first gradients can be summed while the others are computed.
        with tf.control_dependencies([turn]):
            results = launch()
        with tf.name_scope(NAME_SCOPE), tf.device(_HOST), tf.control_dependencies(_tensors(results)):
            self._finished.assign(number, read_value=False)
            host.continue_after(number)
        return results

    def find_cause(self, error: tf.errors.OpError) -> errors.CollectiveError | None:
        """Returns the lost worker or the timeout behind an error, or None if it has another cause."""
        if not compat.is_of_collective(error):
            return None
        if self.failure is None and isinstance(error, tf.errors.DeadlineExceededError):
            self.failure = self._timeout_error()  # Another worker timed out first.
        deadline = time.monotonic() + _GRACE_SECONDS
        while not (cause := self.failure or self._lost_error(True)) and time.monotonic() < deadline:
            time.sleep(0.02)
        if cause is None and (interrupted := self._group.interrupted_tasks):
            cause = errors.PeerLostError(
                f"{_COLLECTIVE} failed during a network outage between {self._task} and {interrupted[0]}, because "
                "its connections do not wait for the peer timeout. Restart the job from its last checkpoint.",
                task=interrupted[0],
                collective="all_reduce",
            )
        self.failure = cause
        return cause

    def _poll(self) -> None:
        pending, since = None, 0.0
        while not self._stopped.wait(_POLL_SECONDS):
            with tf.device(_HOST):
                finished, started = self._finished.numpy(), self._started.numpy()
            if finished == started:
                continue
            if pending != (finished, started):
                pending, since = (finished, started), time.monotonic()
            waited = time.monotonic() - since
            cause = self.failure or self._lost_error(waited >= _GRACE_SECONDS)
            if cause or waited >= self._timeout_seconds:
                self.failure = cause or self._timeout_error()
                compat.abort_collectives(self.failure)
                return

    def _lost_error(self, includes_departed: bool) -> errors.PeerLostError | None:
        lost, departed = self._group.last_failure, self._group.departed_tasks
        if isinstance(lost, errors.PeerLostError):
            task, message = lost.task, f"{_COLLECTIVE} failed: {lost}"
        elif departed and includes_departed:
            task = departed[0]
            message = (
                f"{task} exited while {self._task} still needs it in {_COLLECTIVE}. Check its log, and that all "
                "workers run the same number of steps."
            )
        else:
            return None
        return errors.PeerLostError(message, task=task, collective="all_reduce")

    def _timeout_error(self) -> errors.CollectiveTimeoutError:
        return errors.CollectiveTimeoutError(
            f"{_COLLECTIVE} timed out on {self._task} after {self._timeout_seconds:g} s. Check that all workers run "
            "the same steps and that no firewall blocks ports between them, or increase "
            "`communication_options.timeout_seconds`.",
            collective="all_reduce",
            waited_seconds=self._timeout_seconds,
        )

    def _stop(self) -> None:
        self._stopped.set()
        self._thread.join(_GRACE_SECONDS)


def _tensors(structure: Any) -> list[tf.Tensor]:
    """Returns the tensors that the current graph computes; captured ones cannot be control inputs."""
    leaves, graph = tf.nest.flatten(structure, expand_composites=True), tf.compat.v1.get_default_graph()
    return [leaf for leaf in leaves if tf.is_symbolic_tensor(leaf) and leaf.graph is graph]
