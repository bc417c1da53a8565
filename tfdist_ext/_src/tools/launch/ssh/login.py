"""Starts the agent of a host, through ssh unless the host is this machine."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import random
import re
import shlex
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.environments import bootstrap
from tfdist_ext._src.tools.launch.environments.recipe import Recipe
from tfdist_ext._src.tools.launch.ssh.connection import HostError, Link, UnreachableError, program
from tfdist_ext._src.tools.launch.supervision.children import Guard

CONNECT_SECONDS = 30.0
# As for scp, what ~/.ssh/config sets up for interactive sessions does not apply. An existing master is still used.
_OPTIONS = (
    "BatchMode=yes ControlMaster=no RemoteCommand=none ClearAllForwardings=yes PermitLocalCommand=no".split()
)
_BOOTSTRAP = 'p=$(command -v python3 || command -v python) || exit 127; f=$(mktemp) && cat > "$f" && "$p" -I "$f"; c=$?; rm -f "$f"; exit $c'  # noqa: E501
# What an agent on this machine inherits. Other variables would reach only some of the tasks.
_OF_A_LOGIN = re.compile(
    r"HOME|USER|LOGNAME|SHELL|PATH|LANG|LC_\w+|TMPDIR|XDG_\w+|LD_LIBRARY_PATH|PYTHONPATH|CUDA_VISIBLE_DEVICES"
)
_EXIT_SECONDS = 3.0
_SSH_FAILED = 255
# By default, sshd drops connections while more than ten are being opened, as on a jump host.
_IS_BUSY = re.compile(r"exchange_identification|Connection (closed|reset) by")
_RETRYING = threading.Semaphore(8)
_NUM_TRIES = 5


def as_word(python: str) -> str:
    """Returns the path of an interpreter as a word of a host's shell.

    Example:
        >>> print(as_word("~/my env/python"))
        "$HOME"/'my env/python'
    """
    return f'"$HOME"/{shlex.quote(python[2:])}' if python.startswith("~/") else shlex.quote(python)


def start_agent(
    name: str,
    pythons: Sequence[str],
    guard: Guard,
    greet: Callable[[Link], None],
    *,
    recipe: Callable[[], Recipe] | None = None,
    variables: Mapping[str, str] | None = None,
) -> None:
    """Starts an agent, in a new environment if the host has no suitable one.

    Args:
        name: The host, as ssh takes it.
        pythons: Interpreters as words of the shell. The first that exists is used.
        guard: Kills ssh if the launcher is killed.
        greet: Takes the link. It raises `HostError` and closes the link unless the agent is suitable.
        recipe: Returns the environment to create, if one may be.
        variables: The job's variables.

    Raises:
        HostError: The host is unreachable, or has no suitable interpreter.
    """
    try:
        _retry(lambda: greet(_ProcessLink(name, pythons, guard)))
    except HostError as error:
        if recipe is None or isinstance(error, UnreachableError):
            raise
        wanted = recipe()
        _retry(lambda: _create_environment(name, wanted, variables or {}))
        _retry(lambda: greet(_ProcessLink(name, [wanted.python], guard)))


class _ProcessLink:
    """The `Link` to an agent that ssh or a local shell starts."""

    def __init__(self, name: str, pythons: Sequence[str], guard: Guard):
        self._name, self._guard = name, guard
        self._python = " ".join(shlex.split(pythons[-1])).replace("$HOME/", "~/", 1)
        run = f"-c {shlex.quote(program('agent'))}"
        tries = [f"test -x {python} && exec {python} {run}" for python in pythons[:-1]]
        command, variables = _command(name, "; ".join([*tries, f"exec {pythons[-1]} {run}"]))
        # A file, because a multiplexing master of a jump host would keep a pipe open.
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        (their_reader, self.writer), (self.reader, their_writer) = os.pipe(), os.pipe()
        try:
            # In its own session, ssh does not receive Ctrl-C, and stays to pass it on.
            self._process = subprocess.Popen(
                command, stdin=their_reader, stdout=their_writer, stderr=self._errors, env=variables,
                start_new_session=True,
            )  # fmt: skip
        except OSError as error:
            os.close(self.reader)
            os.close(self.writer)
            self._errors.close()
            raise _cannot_start(command, error) from None
        finally:
            os.close(their_reader)
            os.close(their_writer)
        if command[0] == "ssh":  # A local agent must outlive the launcher to clean up.
            guard.tell("+", self._process.pid)

    def kill(self) -> None:
        self._process.kill()

    def end(self, reason: str, has_answered: bool) -> HostError:
        code = None
        with contextlib.suppress(subprocess.TimeoutExpired):
            code = self._process.wait(0 if reason.startswith("no response") else _EXIT_SECONDS)
        self._process.kill()
        self._process.wait()
        self._guard.tell("-", self._process.pid)
        with self._errors:
            self._errors.seek(0)
            errors = self._errors.read().decode(errors="replace")
        return explain(self._name, self._python, None if has_answered else code, errors, reason)


def _retry(connect: Callable[[], None]) -> None:
    """Tries again, a few hosts at a time, while a server refuses further connections."""
    for number in range(_NUM_TRIES):
        try:
            with _RETRYING if number else contextlib.nullcontext():
                return connect()
        except UnreachableError as error:
            if number + 1 == _NUM_TRIES or not _IS_BUSY.search(str(error)):
                raise
        time.sleep(random.SystemRandom().uniform(0, number + 1))


def _create_environment(name: str, recipe: Recipe, variables: Mapping[str, str]) -> None:
    command, inherited = _command(name, _BOOTSTRAP)
    try:
        with tempfile.TemporaryFile() as file:
            code = subprocess.run(
                command, input=recipe.bundle(variables), stdout=subprocess.DEVNULL, stderr=file, env=inherited,
                timeout=bootstrap.TIMEOUT_SECONDS,
            ).returncode  # fmt: skip
            file.seek(0)
            errors = file.read().decode(errors="replace")
    except OSError as error:
        raise _cannot_start(command, error) from None
    except (ValueError, subprocess.TimeoutExpired) as error:
        reason = error if isinstance(error, ValueError) else "timed out"
        raise HostError(
            f"cannot get an environment: {reason}. Install the packages there, and pass --python"
        ) from None
    if code == _SSH_FAILED:
        raise explain(name, "python3", code, errors, "ssh has failed")
    if code:
        reason = "has no python3 on its PATH" if code == 127 else _last_line(errors)
        raise HostError(f"{reason}. Install Python 3.11 or later there, or pass --python")


def _command(name: str, script: str) -> tuple[list[str], dict[str, str] | None]:
    if _is_this_machine(name):
        variables = {key: text for key, text in environment.inherited().items() if _OF_A_LOGIN.fullmatch(key)}
        return ["/bin/sh", "-c", script], variables
    options = [word for option in _OPTIONS for word in ("-o", option)]
    # The login shell may have another syntax, and may have left the home directory.
    return [
        "ssh",
        "-T",
        "-x",
        *options,
        "--",
        name,
        shlex.join(["exec", "/bin/sh", "-c", f"cd; {script}"]),
    ], None


def _is_this_machine(name: str) -> bool:
    own = socket.gethostname()
    if name in ("localhost", own, own.partition(".")[0]):
        return True
    with contextlib.suppress(OSError, ValueError):
        # Another name may be an alias in ~/.ssh/config.
        address = socket.gethostbyname(name) if name.partition(".")[0] == own.partition(".")[0] else name
        with socket.socket(
            socket.AF_INET if ipaddress.ip_address(address).version == 4 else socket.AF_INET6
        ) as probe:
            probe.bind((address, 0))
            return True
    return False


def _cannot_start(command: Sequence[str], error: OSError) -> HostError:
    return UnreachableError(f"cannot start {command[0]}: {error.strerror}. Install the OpenSSH client")


def _last_line(text: str) -> str:
    return next((line.strip().rstrip(".") for line in reversed(text.splitlines()) if line.strip()), "")


def explain(name: str, python: str, code: int | None, errors: str, reason: str) -> HostError:
    """Returns the error for a connection that has ended. Pure.

    Args:
        name: The host.
        python: Its interpreter.
        code: The exit code of ssh, or None if it was killed or the agent had answered.
        errors: The standard error of ssh.
        reason: What the channel has seen.
    """
    last = _last_line(errors)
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
