"""What may a chief ask of a task that serves?

A remote procedure call in TensorFlow's own connection: the chief runs the op `PyFunc` on a device of the task,
with a token under which the task has registered one function. That function understands the fixed commands
below, each a short JSON text, and nothing else; no text is ever evaluated.
"""

from __future__ import annotations

import dataclasses
import json
import os
import socket
import time
from collections.abc import Callable, Mapping
from typing import Any

from tfdist_ext.cluster.preflight import own_version
from tfdist_ext.cluster.specification import Task

TOKEN = "tfdist_ext_control"
LEAVING = "notice"
PING = "ping"
ABOUT_STOP = "about stop"
RELEASE = "release"
_MAX_REASON = 300


@dataclasses.dataclass(frozen=True)
class ShutdownNotice:
    """The last word of a chief.

    Attributes:
        failed: Whether its process ends because of an uncaught exception, or with an exit code of failure.
        reason: That exception or code, in one line; else empty.
        stopped: Whether it ends because it or a ps received SIGTERM.
        lost_peer: Whether the failure is the loss of a ps or of the workers.
    """

    failed: bool = False
    reason: str = ""
    stopped: bool = False
    lost_peer: bool = False


@dataclasses.dataclass(frozen=True)
class StopPoll:
    """The chief's question whether a task has received SIGTERM.

    Attributes:
        interval_seconds: When the next one follows.
    """

    interval_seconds: float


class Release:
    """The chief's permission for a worker that has received SIGTERM to exit."""


Command = ShutdownNotice | StopPoll | Release | None


def device_of(task: Task) -> str:
    """Names the device on which a task answers.

    Args:
        task: A ps or worker.

    Returns:
        Its first CPU.

    Example:
        >>> device_of(Task("worker", 1))
        '/job:worker/replica:0/task:1/device:CPU:0'
    """
    return f"/job:{task.type}/replica:0/task:{task.index}/device:CPU:0"


def shutdown_text(notice: ShutdownNotice) -> str:
    """Writes a notice.

    Args:
        notice: What to say.

    Returns:
        A text for `call`.
    """
    fields = {**dataclasses.asdict(notice), "reason": one_line(notice.reason)}
    return json.dumps({"command": LEAVING, **fields})


def one_line(text: str) -> str:
    r"""Makes a text safe to show in one line.

    Args:
        text: Any text.

    Returns:
        At most 300 printable characters.

    Example:
        >>> one_line("two\n  lines")
        'two lines'
    """
    words = " ".join(text.split())
    return "".join(letter for letter in words if letter.isprintable())[:_MAX_REASON]


def call(task: Task, text: str) -> dict[str, Any]:
    """Gives a command to a task and waits for its answer, for as long as that takes.

    Runs on: chief, once it is connected; in any thread.

    Args:
        task: A ps or worker.
        text: The command.

    Returns:
        The answer.

    Raises:
        tf.errors.OpError: The task is gone, or does not serve by `serve_until_chief_ends`.
    """
    import tensorflow as tf

    from tfdist_ext import compat

    with compat.own_executor(), tf.device(device_of(task)):
        (answer,) = tf.raw_ops.PyFunc(input=[tf.constant(text)], token=TOKEN, Tout=[tf.string])
        return json.loads(answer.numpy())


def ping(task: Task) -> dict[str, Any]:
    """Returns the identity of a serving task. Blocks without a timeout.

    Runs on: chief, once it is connected; in any thread.

    Args:
        task: A ps or worker.

    Returns:
        `task`, `host`, `pid`, `started` (seconds since 1970) and `tfdist_ext_version`. A restarted task has
        another `pid` or `started`.

    Raises:
        tf.errors.OpError: The task is gone, or does not serve by `serve_until_chief_ends`.
    """
    return call(task, json.dumps({"command": PING}))


def ask_about_stop(task: Task, interval_seconds: float = 0.0) -> dict[str, Any]:
    """Asks a serving task whether it was asked to stop, and has it note that from now on; see `stopping`.

    Runs on: chief, once it is connected; in any thread.

    Args:
        task: A ps or worker.
        interval_seconds: When the next call follows. A worker exits on its own if that call is overdue.

    Returns:
        What `ping` returns, and `asked_to_stop`.

    Raises:
        tf.errors.OpError: The task is gone, or does not serve by `serve_until_chief_ends`.
    """
    return call(task, json.dumps({"command": ABOUT_STOP, "interval_seconds": interval_seconds}))


def release(task: Task) -> None:
    """Lets a worker that has received SIGTERM exit. Raises as `call` does."""
    call(task, json.dumps({"command": RELEASE}))


class Control:
    """The function that a serving task registers.

    Args:
        task: The task that serves, for messages.
        on_command: Is called for every command, in a thread of TensorFlow; with None for a ping.
        about_stop: Is called when the chief wants to know whether this task was asked to stop, and says so.
        gpus: The result of `idle_gpus.keep_needed_gpu`, if the task sees a GPU.
    """

    def __init__(
        self,
        task: Task,
        on_command: Callable[[Command], None],
        about_stop: Callable[[], bool] = lambda: False,
        gpus: Mapping[str, Any] | None = None,
    ):
        self._identity = {
            **({"gpus": gpus} if gpus else {}),
            "task": str(task),
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "started": time.time(),
            "tfdist_ext_version": own_version(),
        }
        self._on_command = on_command
        self._about_stop = about_stop

    def __call__(self, text: bytes) -> bytes:
        """Obeys one command.

        Args:
            text: JSON with `command`.

        Returns:
            JSON: who serves, or `error` where the command is unknown.
        """
        try:
            command = json.loads(text)
        except (TypeError, ValueError):
            command = None
        name = command.get("command") if isinstance(command, Mapping) else None
        if name not in (LEAVING, PING, ABOUT_STOP, RELEASE):
            return json.dumps({"error": "unknown command"}).encode()
        heard: Command = None
        if name == LEAVING:
            reason = one_line(str(command.get("reason", "")))
            failed, stopped, lost_peer = (
                bool(command.get(key)) for key in ("failed", "stopped", "lost_peer")
            )
            heard = ShutdownNotice(failed, reason, stopped, lost_peer)
        elif name == ABOUT_STOP:
            interval = command.get("interval_seconds")
            heard = StopPoll(float(interval) if isinstance(interval, (int, float)) else 0.0)
        elif name == RELEASE:
            heard = Release()
        self._on_command(heard)
        more = {"asked_to_stop": self._about_stop()} if name == ABOUT_STOP else {}
        return json.dumps({**self._identity, **more}).encode()
