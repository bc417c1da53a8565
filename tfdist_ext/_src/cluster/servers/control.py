"""What may a chief ask of a task that serves?

A remote procedure call in TensorFlow's own connection: the chief runs the op `PyFunc` on a device of the task,
with a token under which the task has registered one function. That function understands the fixed commands
below, each a short JSON text, and nothing else; no text is ever evaluated. Each command carries a digest of
the sender's cluster secret, and a task refuses those of another job.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import hashlib
import json
import os
import queue
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from absl import logging

from tfdist_ext._src.base import errors, package
from tfdist_ext._src.base.daemon_threads import DaemonThread
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.specification import Task

if TYPE_CHECKING:
    import tensorflow as tf

TOKEN = "tfdist_ext_control"
LEAVING = "notice"
PING = "ping"
ABOUT_STOP = "about stop"
RELEASE = "release"
IDENTIFY = "identify"
PROBE_SERVERS = "probe servers"
_MAX_REASON = 300
_UNKNOWN_COMMAND, _OTHER_JOB = "unknown command", "other job"
_SECONDS_BETWEEN_WARNINGS = 10

# The strategy's `cluster_secret`, which takes precedence over the environment.
_given_secret: str | None = None


@dataclasses.dataclass(frozen=True)
class ShutdownNotice:
    """The last word of a chief.

    Attributes:
        failed: Whether its process ends because of an uncaught exception, or with an exit code of failure.
        reason: That exception or code, in one line; else empty.
        stopped: Whether it ends because it or a ps received SIGTERM.
        lost_peer: Whether the failure is the loss of a ps or of the workers.
        interrupted: Whether Ctrl-C ends it.
    """

    failed: bool = False
    reason: str = ""
    stopped: bool = False
    lost_peer: bool = False
    interrupted: bool = False


@dataclasses.dataclass(frozen=True)
class StopPoll:
    """The chief's question whether a task has received SIGTERM or Ctrl-C.

    Attributes:
        interval_seconds: When the next one follows.
    """

    interval_seconds: float


class Release:
    """The chief's permission for a task that has received SIGTERM or Ctrl-C to exit."""


Command = ShutdownNotice | StopPoll | Release | None


def use_secret(secret: str | None) -> None:
    """Sets the secret that identifies the job of this process. None selects TFDIST_EXT_CLUSTER_SECRET."""
    global _given_secret
    _given_secret = secret


def _job_id() -> str | None:
    secret = _given_secret or environment.cluster_secret()
    return _digest(secret) if secret else None


@functools.cache
def _digest(secret: str) -> str:
    # The digest may be sent in plain text. Its salt differs from those of the CURVE and TLS keys.
    return hashlib.scrypt(os.fsencode(secret), salt=b"tfdist_ext job id 1", n=2**14, r=8, p=1, dklen=16).hex()


def require_same_job(answer: Mapping[str, Any], other: str, own: str) -> None:
    """Raises `AuthenticationError` unless the answer of the task `other` shows that it belongs to this job."""
    has_secret = _job_id() is not None
    if answer.get("error") != _OTHER_JOB:
        return
    if not answer.get("has_secret"):
        difference = f"has no cluster secret, but {own} has one"
    elif has_secret:
        difference = f"has a different cluster secret than {own}"
    else:
        difference = f"has a cluster secret, but {own} has none"
    raise errors.AuthenticationError(
        f"{other} {difference}. If it belongs to another job, use other addresses in TF_CONFIG. Otherwise give "
        f"every task the same release and the same {environment.CLUSTER_SECRET}."
    )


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


def send(command: Mapping[str, Any]) -> tf.Tensor:
    """Sends a command of this job to the task of the current device, and returns the answer as a tensor of JSON."""
    import tensorflow as tf

    text = tf.constant(json.dumps({**command, "job": _job_id()}))
    return tf.raw_ops.PyFunc(input=[text], token=TOKEN, Tout=[tf.string])[0]


def call(task: Task, text: str) -> dict[str, Any]:
    """Gives a command to a task and waits for its answer, for as long as that takes.

    Runs on: chief, once it is connected; in any thread.

    Args:
        task: A ps or worker.
        text: The command.

    Returns:
        The answer.

    Raises:
        AuthenticationError: The task belongs to another job.
        tf.errors.OpError: The task is gone, or does not serve by `serve_until_chief_ends`.
    """
    import tensorflow as tf

    from tfdist_ext._src.base import compat

    with compat.own_executor(), tf.device(device_of(task)):
        answer = json.loads(send(json.loads(text)).numpy())
    if answer.get("error") == _OTHER_JOB:
        require_same_job(answer, str(task), "the chief")
    return answer


def ask(address: str, command: str, timeout_seconds: float) -> dict[str, Any] | None:
    """Sends a command through a temporary session, which needs no connection to the cluster and leaves no state.

    Args:
        address: That of a ps or worker.
        command: `IDENTIFY` or `PROBE_SERVERS`.
        timeout_seconds: How long to wait.

    Returns:
        The answer, which is empty for a plain `tf.distribute.Server`; None if the task did not respond.
    """
    import tensorflow as tf

    text = json.dumps({"command": command, "job": _job_id()})
    answer = request(address, TOKEN, [text], [tf.string], timeout_seconds)
    return None if answer is None else json.loads(answer[0]) if answer else {}


def request(
    address: str, token: str, inputs: Sequence[Any], dtypes: Sequence[tf.DType], timeout_seconds: float
) -> list[Any] | None:
    """Calls the function that a task has registered under `token`, as `ask` does.

    Returns:
        Its results, which have the `dtypes`; an empty list if it is not registered; None if the task did not respond.
    """
    import tensorflow as tf

    # With a filter that matches no task, the server uses only its own devices and contacts no other task.
    config = tf.compat.v1.ConfigProto(
        device_filters=["/job:tfdist_ext_none"], operation_timeout_in_ms=round(1000 * timeout_seconds)
    )
    config.graph_options.rewrite_options.disable_meta_optimizer = True
    with tf.Graph().as_default() as graph, tf.device("/device:CPU:0"):
        feeds = [tf.compat.v1.placeholder(tf.string if isinstance(one, str) else one.dtype) for one in inputs]
        results = tf.raw_ops.PyFunc(input=feeds, token=token, Tout=dtypes)
    answers: queue.SimpleQueue[list[Any] | None] = queue.SimpleQueue()

    def run() -> None:
        answer = None
        try:
            # After an error, `with session` closes it in another thread, whose own error would be printed.
            with contextlib.closing(tf.compat.v1.Session(f"grpc://{address}", graph, config)) as session:
                answer = session.run(list(results), dict(zip(feeds, inputs, strict=True)))
        except tf.errors.OpError as error:
            if isinstance(error, tf.errors.InvalidArgumentError) and token in error.message:
                answer = []
        finally:
            answers.put(answer)

    # TensorFlow's timeout does not end a call that waits for the task's interpreter lock.
    DaemonThread(target=run, name="tfdist_ext-ask").start()
    with contextlib.suppress(queue.Empty):
        return answers.get(timeout=timeout_seconds)
    return None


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
        about_stop: Returns the signal that has asked this task to stop, or 0, when the chief wants to know.
        gpus: The result of `idle_gpus.keep_needed_gpu`, if the task sees a GPU.
        unreachable_server: Returns the name and address of a ps that this task cannot reach, if there is one.
    """

    def __init__(
        self,
        task: Task,
        on_command: Callable[[Command], None],
        about_stop: Callable[[], int] = lambda: 0,
        gpus: Mapping[str, Any] | None = None,
        unreachable_server: Callable[[], str | None] = lambda: None,
    ):
        self._identity = {
            **({"gpus": gpus} if gpus else {}),
            "task": str(task),
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "started": time.time(),
            "tfdist_ext_version": package.VERSION,
        }
        self._on_command = on_command
        self._about_stop = about_stop
        self._unreachable_server = unreachable_server
        self._job_id = _job_id()

    def __call__(self, text: bytes) -> bytes:
        """Obeys one command.

        Args:
            text: JSON with `command`.

        Returns:
            JSON: who serves, or `error` where the command is unknown or comes from another job.
        """
        try:
            command = json.loads(text)
        except (TypeError, ValueError):
            command = None
        name = command.get("command") if isinstance(command, Mapping) else None
        if name not in (LEAVING, PING, ABOUT_STOP, RELEASE, IDENTIFY, PROBE_SERVERS):
            return json.dumps({"error": _UNKNOWN_COMMAND}).encode()
        if command.get("job") != self._job_id:
            logging.log_every_n_seconds(
                logging.WARNING,
                "%s refused a request from a task with another cluster secret. If that task belongs to this job, "
                "give it the same %s.",
                _SECONDS_BETWEEN_WARNINGS,
                self._identity["task"],
                environment.CLUSTER_SECRET,
            )
            return json.dumps({"error": _OTHER_JOB, "has_secret": self._job_id is not None}).encode()
        # These two do not show that the chief is running: it may still be starting, or a worker may be asking.
        if name == IDENTIFY:
            return json.dumps(self._identity).encode()
        if name == PROBE_SERVERS:
            return json.dumps({"unreachable": self._unreachable_server()}).encode()
        heard: Command = None
        if name == LEAVING:
            reason = one_line(str(command.get("reason", "")))
            flags = {key: bool(command.get(key)) for key in ("failed", "stopped", "lost_peer", "interrupted")}
            heard = ShutdownNotice(reason=reason, **flags)
        elif name == ABOUT_STOP:
            interval = command.get("interval_seconds")
            heard = StopPoll(float(interval) if isinstance(interval, (int, float)) else 0.0)
        elif name == RELEASE:
            heard = Release()
        self._on_command(heard)
        more = {"asked_to_stop": self._about_stop()} if name == ABOUT_STOP else {}
        return json.dumps({**self._identity, **more}).encode()
