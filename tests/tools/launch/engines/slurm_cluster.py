"""A real Slurm of several nodes on one machine: Debian's slurmctld, slurmd and munged, each node a host of a lab.

    apt install slurm-wlm munge iproute2 nftables
    python -m tests.tools.launch.engines.slurm_cluster sbatch --wait job.sh

runs a command on the first node, and ends Slurm after it.
"""

from __future__ import annotations

import os
import pathlib
import pwd
import secrets
import shutil
import subprocess
import sys
import tempfile
import time

from tfdist_ext.testing import lab

_PROGRAMS = ("munged", "slurmctld", "slurmd", "srun", "sbatch")
_START_SECONDS = 30.0
_CONFIGURATION = """\
ClusterName=lab
SlurmctldHost={controller}
AuthInfo=socket={folder}/munge/socket,cred_expire=5
AuthType=auth/munge
CredType=cred/munge
MpiDefault=none
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
ReturnToService=2
SlurmUser=root
SlurmdUser=root
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
TmpFS={folder}/private
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
KillWait=10
JobRequeue=1
SlurmdParameters=config_overrides
GresTypes=gpu
SchedulerParameters=bf_interval=1
NodeName={nodes} CPUs=4 Boards=1 SocketsPerBoard=1 CoresPerSocket=4 ThreadsPerCore=1 RealMemory=4000 Gres=gpu:2
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""


def why_not() -> str | None:
    """Returns why there can be no Slurm here, in a sentence, or None."""
    missing = [program for program in _PROGRAMS if shutil.which(program) is None]
    if missing:
        return f"No {' and no '.join(missing)} is installed (Debian's packages slurm-wlm and munge)."
    return lab.why_not()


class SlurmCluster:
    """Slurm with a controller and nodes, `host0` and so on; all of it ends with the `with`.

    Args:
        num_nodes: How many nodes; the first one is the controller too.

    Attributes:
        hosts: `lab.Host` of each node.
        folder: Folder of the logs.
    """

    def __init__(self, num_nodes: int = 2):
        self._lab = lab.Lab(num_nodes)
        self.hosts = self._lab.hosts
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix="slurm"))
        self._daemons: list[subprocess.Popen[bytes]] = []
        (self.folder / "state").mkdir()
        nodes = f"host[0-{num_nodes - 1}]" if num_nodes > 1 else "host0"
        self._configuration = self.folder / "slurm.conf"
        self._configuration.write_text(
            _CONFIGURATION.format(controller=self.hosts[0].name, folder=self.folder, nodes=nodes)
        )
        # Slurm accepts any device file as a GPU.
        (self.folder / "gres.conf").write_text("".join(f"Name=gpu File=/dev/{n}\n" for n in ("zero", "full")))

    def __enter__(self) -> SlurmCluster:
        try:
            self._separate_hosts()
            self._start_munge()
            self._start(0, "slurmctld", "-D", "-c")
            for index, host in enumerate(self.hosts):
                self._start(index, "slurmd", "-D", "-N", host.name)
            self._wait_for_nodes()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        for daemon in reversed(self._daemons):
            daemon.terminate()
        for daemon in self._daemons:
            try:
                daemon.wait(15)
            except subprocess.TimeoutExpired:
                daemon.kill()
                daemon.wait()
        self._lab.__exit__()
        shutil.rmtree(self.folder, ignore_errors=True)

    def run(self, *command: str, timeout_seconds: float = 300.0) -> subprocess.CompletedProcess[str]:
        """Runs a command on the first node, as a user who has logged in there."""
        return subprocess.run(
            self.hosts[0].command(command),
            env=self._environment(), capture_output=True, text=True, timeout=timeout_seconds, check=False,
        )  # fmt: skip

    def logs(self) -> str:
        """Returns what the daemons wrote."""
        return "\n".join(f"== {path.name}\n{path.read_text()[-3000:]}" for path in self.folder.glob("*.log"))

    def _environment(self) -> dict[str, str]:
        return {**os.environ, "SLURM_CONF": str(self._configuration)}

    def _separate_hosts(self) -> None:
        """Gives each node its own TmpFS and shared memory, without which PMIx and MPI confuse the nodes."""
        (self.folder / "private").mkdir()
        for host in self.hosts:
            for path in (str(self.folder / "private"), "/dev/shm"):
                host.run("mount", "-t", "tmpfs", "tmpfs", path)

    def _start_munge(self) -> None:
        user = pwd.getpwnam("munge")
        private = self.folder / "munge"
        private.mkdir(mode=0o700)
        (private / "key").write_bytes(secrets.token_bytes(128))
        (private / "key").chmod(0o400)
        for path in (private, private / "key"):
            os.chown(path, user.pw_uid, user.pw_gid)
        # Others must reach the socket in there, and read nothing.
        self.folder.chmod(0o755)
        private.chmod(0o711)
        command = [
            "munged", "--foreground", f"--key-file={private / 'key'}", f"--socket={private / 'socket'}",
            f"--pid-file={private / 'pid'}", f"--log-file={private / 'log'}", f"--seed-file={private / 'seed'}",
        ]  # fmt: skip
        self._daemons.append(
            subprocess.Popen(command, user=user.pw_uid, group=user.pw_gid, stderr=subprocess.DEVNULL)
        )
        _wait_until((private / "socket").exists, "munged")

    def _start(self, index: int, *command: str) -> None:
        log = (self.folder / f"{command[0]}-{index}.out").open("wb")
        self._daemons.append(
            subprocess.Popen(
                self.hosts[index].command(command), env=self._environment(), stdout=log, stderr=log
            )
        )
        log.close()

    def _wait_for_nodes(self) -> None:
        def are_idle() -> bool:
            states = self.run("sinfo", "--noheader", "--Node", "--format=%T").stdout.split()
            return states == ["idle"] * len(self.hosts)

        _wait_until(are_idle, f"the nodes of Slurm\n{self.logs()}")


def _wait_until(condition, who: str) -> None:
    deadline = time.monotonic() + _START_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {_START_SECONDS:.0f} s for {who}")
        time.sleep(0.1)


if __name__ == "__main__":
    with SlurmCluster() as cluster:
        ended = cluster.run(*sys.argv[1:], timeout_seconds=86400.0)
    sys.stdout.write(ended.stdout)
    sys.stderr.write(ended.stderr)
    sys.exit(ended.returncode)
