"""Gives the hosts of a `Lab` their own disks and an SSH server, to test jobs that are started with `--hosts`."""

from __future__ import annotations

import contextlib
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Sequence
from typing import Any

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.testing import lab

_START_SECONDS = 60.0
# The server ends with the shell's input, so also when this process is killed.
_SERVE = "\"$@\" & trap 'kill $!' EXIT; cat"
# Takes the disk, the home directory and the user database. Depending on its build, sshd needs /run/sshd or /var/empty.
_MOUNT = """
mount -t tmpfs none /run
mkdir -p /run/sshd /run/var/empty
if [ ! -d /var/empty ]; then
  for path in /var/*; do
    if [ -L "$path" ]; then cp -P "$path" /run/var; elif [ -d "$path" ]; then
      mkdir "/run$path"
      mount --rbind "$path" "/run$path"
    fi
  done
  mount --rbind /run/var /var
fi
mount --bind "$0" "$1"
mount --bind "$0/.boot_id" /proc/sys/kernel/random/boot_id
mount --bind "$2" /etc/passwd
mount -t tmpfs none /dev/shm
"""


def why_not() -> str | None:
    """Returns why an `SshLab` cannot be created here, or None."""
    missing = [command for command in ("ssh", "sshd", "ssh-keygen") if shutil.which(command) is None]
    return lab.why_not(("ip", "nsenter", "unshare")) or (
        f"{missing[0]} is not on PATH. Install OpenSSH." if missing else None
    )


class SshLab(lab.Lab):
    """Hosts that accept each other's SSH key. The servers listen only inside the lab's network.

    Each host has its own home directory, temporary directory, `/dev/shm` and boot ID. All other files, including the
    Python environment, are shared.

    Runs on: Linux, as root. `why_not` tells a test whether to skip.

        with SshLab(["desk", "one", "two"]) as hosts:
            (hosts.disk("desk") / "train.py").write_text(script)
            job = hosts.start("desk", ["tfdist-ext", "train", "--hosts", "one,two", "--copy", "train.py"])

    Args:
        hosts: See `Lab`.
        num_subnets: See `Lab`.

    Attributes:
        home: The path of the home directory on every host.
    """

    def __init__(self, hosts: int | Sequence[str], *, num_subnets: int = 1):
        super().__init__(hosts, num_subnets=num_subnets)
        self._servers: dict[str, subprocess.Popen[bytes]] = {}
        with contextlib.ExitStack() as stack:
            stack.push(super().__exit__)
            self._root = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lab-")))
            self.home = self._root / "home"
            self.home.mkdir()
            self._write_configuration()
            for host in self.hosts:
                stack.callback(self.kill, host.name)
                self._mount_disk(host)
                self.boot(host.name)
            self._cleanup = stack.pop_all()

    def __enter__(self) -> SshLab:
        return self

    def __exit__(self, *exception: object) -> None:
        self._cleanup.close()

    def host(self, name: str) -> lab.Host:
        """Returns the host with a name."""
        return next(host for host in self.hosts if host.name == name)

    def disk(self, name: str) -> pathlib.Path:
        """Returns the path at which this process sees a host's home directory."""
        return self._root / "disks" / name

    def start(
        self, name: str, command: Sequence[str], directory: str = ".", **options: Any
    ) -> subprocess.Popen[Any]:
        """Starts a command on a host.

        Args:
            name: The host.
            command: The program and its arguments.
            directory: The working directory, relative to the home directory.
            options: Arguments of `subprocess.Popen`. `env` adds to the variables of a login.
        """
        variables = {**self._variables, **options.pop("env", {})}
        inside = ["sh", "-c", 'cd "$0" && exec "$@"', str(self.home / directory), *command]
        return subprocess.Popen(self.host(name).command(inside), env=variables, **options)

    def processes(self, name: str) -> dict[int, list[str]]:
        """Returns the command of each process on a host, by its ID."""
        host, found = self.host(name), {}
        network = os.readlink(f"/proc/{host.pid}/ns/net")
        for folder in pathlib.Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if int(folder.name) != host.pid and os.readlink(folder / "ns/net") == network:
                    found[int(folder.name)] = os.fsdecode((folder / "cmdline").read_bytes()).split("\0")[:-1]
        return found

    def kill(self, name: str) -> None:
        """Kills all processes of a host. After `Host.unplug`, this is a power failure."""
        deadline = time.monotonic() + _START_SECONDS
        while (pids := self.processes(name)) and time.monotonic() < deadline:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        if server := self._servers.pop(name, None):
            server.communicate(timeout=_START_SECONDS)

    def boot(self, name: str) -> None:
        """Starts the SSH server of a host that was killed, and returns when it listens."""
        log = self._root / f"{name}.log"
        log.write_text("")
        server = [
            os.path.abspath(shutil.which("sshd") or "sshd"),
            "-D",
            "-f",
            str(self._root / "sshd_config"),
            "-E",
            str(log),
        ]
        self._servers[name] = self.start(name, ["sh", "-c", _SERVE, "sh", *server], stdin=subprocess.PIPE)
        deadline = time.monotonic() + _START_SECONDS
        while "Server listening on 0.0.0.0" not in log.read_text():
            if time.monotonic() > deadline:
                raise TimeoutError(f"sshd has not started on {name}: {log.read_text()}")
            time.sleep(0.02)

    def _write_configuration(self) -> None:
        root = self._root
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", root / "key"], check=True)
        (root / "passwd").write_text(f"user:*:0:0::{self.home}:/bin/sh\nsshd:*:101:65534::/run:/bin/false\n")
        inherited = environment.inherited()
        of_logins = {"TMPDIR": str(self.home / ".tmp"), "LANG": "C.UTF-8"}
        of_logins |= {
            name: inherited[name] for name in ("PYTHONPATH", "LD_LIBRARY_PATH") if name in inherited
        }
        path = os.pathsep.join([os.path.dirname(sys.executable), inherited["PATH"]])
        self._variables = {**of_logins, "HOME": str(self.home), "PATH": path}
        settings = " ".join(f'"{name}={text}"' for name, text in of_logins.items())
        (root / "sshd_config").write_text(
            f"HostKey {root}/key\nAuthorizedKeysFile {root}/key.pub\nPidFile none\nStrictModes no\n"
            f"PasswordAuthentication no\nKbdInteractiveAuthentication no\nSetEnv {settings}\n"
            "Subsystem sftp internal-sftp\n"
        )

    def _mount_disk(self, host: lab.Host) -> None:
        disk = self.disk(host.name)
        for folder in (".ssh", ".tmp"):
            (disk / folder).mkdir(0o700, parents=True)
        shutil.copy(self._root / "key", disk / ".ssh/id_ed25519")
        (disk / ".ssh/known_hosts").write_text(f"* {(self._root / 'key.pub').read_text()}")
        (disk / ".boot_id").write_text(f"{uuid.uuid4()}\n")
        host.run("sh", "-ec", _MOUNT, str(disk), str(self.home), str(self._root / "passwd"))
