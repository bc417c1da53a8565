"""Runs on the chief: uses what was made on a ps that is dead, or another process by now; returns what errors mean."""

import os
import signal
import time

import tensorflow as tf

import tfdist_ext
from tests.parameter_server.jobs.counting import DEADLINE_SECONDS, say
from tfdist_ext._src.base import compat


def use_what_a_killed_ps_had(pids):
    """Returns for each moment and use: whether the ps is unreachable, whether it forgot, and which one it is."""
    strategy = tfdist_ext.ParameterServerStrategy()
    with tf.device("/job:ps/replica:0/task:0/device:CPU:0"):
        variable, tensor = tf.Variable(1.0), tf.constant(2.0)
        function = tf.function(lambda: variable + 1.0).get_concrete_function()
    uses = {
        "function": lambda: float(function()),
        "tensor": lambda: float(tensor + 1.0),
        "variable": variable.read_value,
        "assignment": lambda: variable.assign(3.0),
    }
    assert [_meaning(use) for use in uses.values()] == [None] * len(uses)

    def meanings():
        return {name: _meaning(use) for name, use in uses.items()}

    os.killpg(pids["ps:0"], signal.SIGKILL)
    dead = meanings()
    say("killed ps:0")
    deadline = time.monotonic() + DEADLINE_SECONDS
    # gRPC tries again after pauses of its own, each of its connections for itself.
    while dead["tensor"] in (replaced := meanings()).values() and time.monotonic() < deadline:
        time.sleep(0.1)
    compat.update_cluster(strategy._connection.server_def, {"worker": []})
    return {"dead": dead, "replaced": replaced, "connected again": meanings()}


def connect_again_after_a_cut(pids):
    """Returns what a ps still knows after the list of workers was made anew, right after the way to it was open."""
    strategy = tfdist_ext.ParameterServerStrategy()
    with tf.device("/job:ps/replica:0/task:0/device:CPU:0"):
        variable = tf.Variable(1.0)
    say("has a variable")
    while _meaning(variable.read_value) is None:
        time.sleep(0.1)
    say("the way is cut")
    threads = strategy.worker_threads
    while threads.servers.look() is not None or not threads.servers.are_reached():
        # Each call that fails makes gRPC wait longer before it tries to connect again.
        _meaning(variable.read_value)
        time.sleep(0.1)
    deadline = time.monotonic() + DEADLINE_SECONDS
    while _meaning(lambda: threads._update(None)) is not None and time.monotonic() < deadline:
        time.sleep(0.1)
    return float(variable.read_value())


def _meaning(use):
    try:
        use()
    except tf.errors.OpError as error:
        return [compat.is_unreachable(error), compat.has_forgotten(error), compat.server_that_forgot(error)]
    return None
