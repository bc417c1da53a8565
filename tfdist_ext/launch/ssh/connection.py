"""The launcher's connection to the agent of one host."""

from __future__ import annotations

import concurrent.futures
import contextlib
import itertools
import os
import re
import shlex
import socket
import subprocess
import tempfile
import threading
from collections.abc import Callable
from typing import Any

from tfdist_ext.cluster import environment
from tfdist_ext.launch.ssh.channel import Channel, Message
from tfdist_ext.launch.supervision.children import Guard

# Without the working directory on the path, where a checkout named `tfdist_ext` would hide the package.
_PROGRAM = (
    "import sys; sys.path[:] = filter(None, sys.path); from tfdist_ext.launch.ssh import agent; agent.main()"
)
# What an agent on this machine inherits. Other variables would reach only some of the tasks.
_OF_A_LOGIN = re.compile(
    r"HOME|USER|LOGNAME|SHELL|PATH|LANG|LC_\w+|TMPDIR|XDG_\w+|LD_LIBRARY_PATH|PYTHONPATH|CUDA_VISIBLE_DEVICES"
)
_EXIT_SECONDS = 3.0
_SSH_FAILED = 255


class HostError(Exception):
    """A host cannot take part in the job. The message has the cause and the fix, without the host's name."""


class UnreachableError(HostError):
    """There is no connection to a host."""


class Connection:
    """Starts an agent, through ssh unless the host is this machine. Thread-safe.

    Args:
        name: The host, as ssh takes it.
        python: The interpreter on the host.
        guard: Kills ssh if the launcher is killed.
        on_message: Receives the messages that are not replies.
        on_end: Called once with this connection and the reason for its end.
        timeout_seconds: Returns how long the host may be silent at present.

    Attributes:
        error: Why the connection has ended, or None.

    Raises:
        HostError: ssh cannot be started.
    """

    def __init__(
        self,
        name: str,
        python: str,
        guard: Guard,
        *,
        on_message: Callable[[Message, bytes], None],
        on_end: Callable[[Connection, HostError], None],
        timeout_seconds: Callable[[], float],
    ):
        self.error: HostError | None = None
        self._name, self._python, self._guard = name, python, guard
        self._on_message, self._on_end = on_message, on_end
        self._numbers, self._lock, self._has_ended = itertools.count(), threading.Lock(), threading.Event()
        self._replies: dict[int, concurrent.futures.Future[Any]] = {}
        self._has_answered = False
        # A file, because a multiplexing master that ssh leaves behind would keep a pipe open.
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        command, variables = _command(name, python)
        (their_reader, writer), (reader, their_writer) = os.pipe(), os.pipe()
        try:
            # In its own session, ssh does not receive Ctrl-C, and stays to pass it on.
            self._process = subprocess.Popen(
                command, stdin=their_reader, stdout=their_writer, stderr=self._errors, env=variables,
                start_new_session=True,
            )  # fmt: skip
        except OSError as error:
            os.close(reader)
            os.close(writer)
            self._errors.close()
            fix = "Install the OpenSSH client" if command[0] == "ssh" else "Check --python"
            raise HostError(f"cannot start {command[0]}: {error.strerror}. {fix}") from None
        finally:
            os.close(their_reader)
            os.close(their_writer)
        if command[0] == "ssh":  # A local agent must outlive the launcher to clean up.
            guard.tell("+", self._process.pid)
        self._channel = Channel(
            reader, writer, on_message=self._receive, on_end=self._end, timeout_seconds=timeout_seconds
        )
        self._channel.open()

    def tell(self, kind: str, payload: bytes = b"", *, wait: bool = False, **arguments: Any) -> None:
        """Calls a method of the agent without a reply; see `Channel.send`."""
        self._channel.send({"kind": kind, "arguments": arguments}, payload, wait=wait)

    def ask(self, kind: str, **arguments: Any) -> concurrent.futures.Future[Any]:
        """Calls a method of the agent. The future fails with `HostError` if the call does or the connection ends."""
        reply: concurrent.futures.Future[Any] = concurrent.futures.Future()
        with self._lock:
            if self.error is None:
                self._replies[number := next(self._numbers)] = reply
                self._channel.send({"kind": kind, "arguments": arguments, "number": number})
            else:
                reply.set_exception(self.error)
        return reply

    def close(self) -> None:
        """Makes the agent kill its tasks and exit."""
        self._channel.close()

    def wait(self, timeout_seconds: float) -> bool:
        """Waits for the end of a closed connection, and then ends it by force. Returns whether it ended in time."""
        if not (has_ended := self._has_ended.wait(timeout_seconds)):
            self._process.kill()
        return has_ended

    def _receive(self, message: Message, payload: bytes) -> None:
        self._has_answered = True
        if message["kind"] != "reply":
            self._on_message(message, payload)
            return
        with self._lock:
            reply = self._replies.pop(message["number"])
        if "error" in message:
            reply.set_exception(HostError(message["error"]))
        else:
            reply.set_result(message["value"])

    def _end(self, reason: str) -> None:
        self._channel.close()
        code = None
        with contextlib.suppress(subprocess.TimeoutExpired):
            code = self._process.wait(0 if reason.startswith("no response") else _EXIT_SECONDS)
        self._process.kill()
        self._process.wait()
        self._guard.tell("-", self._process.pid)
        with self._errors:
            self._errors.seek(0)
            errors = self._errors.read().decode(errors="replace")
        with self._lock:
            self.error = explain(
                self._name, self._python, None if self._has_answered else code, errors, reason
            )
            replies, self._replies = self._replies, {}
        for reply in replies.values():
            reply.set_exception(self.error)
        self._on_end(self, self.error)
        self._has_ended.set()


def _command(name: str, python: str) -> tuple[list[str], dict[str, str] | None]:
    own = socket.gethostname()
    if name in ("localhost", own, own.partition(".")[0]):
        variables = {key: text for key, text in environment.inherited().items() if _OF_A_LOGIN.fullmatch(key)}
        return [os.path.expanduser(python), "-c", _PROGRAM], variables
    # A remote command starts in the home directory.
    remote = shlex.join([re.sub(r"^~/", "./", python), "-c", _PROGRAM])
    return ["ssh", "-T", "-o", "BatchMode=yes", "--", name, remote], None


def explain(name: str, python: str, code: int | None, errors: str, reason: str) -> HostError:
    """Returns the error for a connection that has ended. Pure.

    Args:
        name: The host.
        python: Its interpreter.
        code: The exit code of ssh, or None if it was killed or the agent had answered.
        errors: The standard error of ssh.
        reason: What the channel has seen.
    """
    last = next((line.strip().rstrip(".") for line in reversed(errors.splitlines()) if line.strip()), "")
    if code is None:
        is_cause = "Traceback" in errors or re.match(r"Connection|Timeout|client_loop|Read from", last)
        return UnreachableError(f"{reason} ({last})" if is_cause else reason)
    if code == _SSH_FAILED:
        if "Host key verification failed" in errors:
            fix = f"Run `ssh {name}` once, and check its host key"
        elif "Permission denied" in errors:
            fix = f"Add your key with `ssh-copy-id {name}`, or load it with `ssh-add`"
        else:
            fix = f"Check that `ssh {name}` works"
        return UnreachableError(f"{last or reason}. {fix}")
    if code in (126, 127):
        return HostError(f"cannot run {python}. Pass the interpreter that has tfdist_ext there with --python")
    if "No module named 'tfdist_ext'" in errors or "No module named tfdist_ext" in errors:
        return HostError(f"tfdist_ext is not installed for {python}. Install it there, or pass --python")
    if "No module named 'tfdist_ext." in errors:
        return HostError(
            f"{python} has an older version of tfdist_ext. Install the same version as on this host"
        )
    return HostError(f"{python} exited with {code}: {last or reason}")
