"""Makes the workers of `tfdist-ext run` the ranks of an MPI job.

`mpiexec` does not start the workers, because it would kill all of them at the first exit and merge their output and
exit codes. It starts a placeholder for each rank, whose connection to `mpiexec` a worker takes over; see `mpi_rank.py`.
The workers remain children of the supervisor, so signals, logs and restarts work as without MPI.
"""

from __future__ import annotations

import contextlib
import importlib.util
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery import mpirun
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.jobs import mpi_rank
from tfdist_ext._src.tools.launch.jobs.plan import JobShape

if operating_system.IS_POSIX:
    import fcntl

Plan = Callable[[JobShape, int], dict[Task, dict[str, str]]]

_HELPER = (sys.executable, "-m", mpi_rank.__name__)
_END_SECONDS = 5.0
# With these, `mpiexec` would spread the ranks over the hosts of a scheduler's allocation.
_ALLOCATION_PREFIXES = ("SLURM_", "PBS_", "LSB_", "PE_HOSTFILE")
# Defaults for one host: shared memory instead of TCP ports, and any number of ranks (Open MPI 4 and 5).
LOCAL = {
    "UCX_TLS": "self,sm",
    "HYDRA_LAUNCHER": "fork",
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "self,vader",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
}


class LocalMpi(contextlib.AbstractContextManager["LocalMpi"]):
    """Runs one `mpiexec` for each attempt of a job, until the context ends.

    Args:
        command: What every task runs.
        plan: Returns the tasks and their variables for a shape and a restart count.
        shape: The job.

    Attributes:
        command: What the supervisor runs instead.

    Raises:
        ValueError: The job has parameter servers, or `mpiexec` is missing.
    """

    def __init__(self, command: Sequence[str], plan: Plan, shape: JobShape):
        if shape.num_ps:
            raise ValueError("--mpi applies only to synchronous jobs; remove it or --ps")
        self.command = [*_HELPER, "take", *command]
        self._plan, self._mpiexec = plan, find_mpiexec()
        self._attempt = contextlib.ExitStack()

    def __exit__(self, *exception: object) -> None:
        self._attempt.close()

    def plan(self, shape: JobShape, restart_count: int) -> dict[Task, dict[str, str]]:
        """Starts `mpiexec` for an attempt, and returns the tasks with their variables.

        Raises:
            OSError: `mpiexec` failed, or did not start all ranks in time.
        """
        self._attempt.close()
        environments = self._plan(shape, restart_count)
        folder = pathlib.Path(self._attempt.enter_context(tempfile.TemporaryDirectory(prefix="tfdist_ext-")))
        trainers = [task for task in environments if task.type != "evaluator"]
        sockets = [folder / str(rank) for rank in range(len(trainers))]
        for task, path in zip(trainers, sockets, strict=True):
            environments[task] |= {mpi_rank.SOCKET: str(path), mpirun.ALL_REDUCE: "mpi"}
        # A worker adopts its placeholder's variables, which must not replace those of the plan.
        inherited = {
            name: value
            for name, value in environment.inherited().items()
            if not name.startswith(_ALLOCATION_PREFIXES)
            and all(own.get(name) == value for own in environments.values())
        }
        self._start(sockets, folder, LOCAL | inherited)
        return environments

    def _start(
        self, sockets: Sequence[pathlib.Path], folder: pathlib.Path, variables: Mapping[str, str]
    ) -> None:
        ranks = [word for path in sockets for word in (":", "-n", "1", *_HELPER, "offer", str(path))][1:]
        log = folder / "mpiexec.log"
        with contextlib.ExitStack() as held, log.open("wb") as output:
            fcntl.flock(held.enter_context((folder / mpi_rank.LOCK).open("w")), fcntl.LOCK_EX)
            process = subprocess.Popen(
                [self._mpiexec, *ranks],
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            self._attempt.callback(_end, process)
            self._attempt.enter_context(held.pop_all())
        timeout_seconds = environment.start_timeout_seconds(default=120.0)
        deadline = time.monotonic() + timeout_seconds
        while not all(path.exists() for path in sockets):
            if process.poll() is not None or time.monotonic() > deadline:
                ending = f"timed out after {timeout_seconds:g} s" if process.returncode is None else "failed"
                raise OSError(
                    f"{self._mpiexec} {ending}. Its output:\n{log.read_text(errors='replace').strip()}"
                )
            time.sleep(0.02)


def is_installed() -> bool:
    """Returns whether mpi4py and `mpiexec` exist, without loading MPI."""
    return importlib.util.find_spec("mpi4py") is not None and default_mpiexec() is not None


def default_mpiexec() -> str | None:
    """Returns the `mpiexec` on the PATH or beside Python, if there is one."""
    on_path, beside = (
        shutil.which("mpiexec"),
        shutil.which("mpiexec", path=pathlib.Path(sys.executable).parent),
    )
    # mpi4py prefers the library of its own environment to the system's.
    has_own = sys.prefix != "/usr" and any(pathlib.Path(sys.prefix, "lib").glob("libmpi.*"))
    return (
        (beside or on_path) if has_own and not environment.variable("MPI4PY_LIBMPI") else (on_path or beside)
    )


def find_mpiexec() -> str:
    """Returns the launcher for ranks on this host, or raises `ValueError`."""
    if (found := default_mpiexec()) is None:
        raise ValueError(
            "an MPI job requires `mpiexec` on the PATH. Load your cluster's MPI, or run `pip install mpich`"
        )
    # MPICH's launcher for one host opens no port, unlike its default one. Debian keeps several MPIs in one directory.
    real = pathlib.Path(found).resolve()
    is_mpich = real.name == "mpiexec.hydra" or not pathlib.Path(found).is_symlink()
    return (is_mpich and shutil.which("mpiexec.gforker", path=real.parent)) or found


def _end(process: subprocess.Popen[bytes]) -> None:
    """Waits for `mpiexec`, whose placeholders have been released."""
    try:
        process.wait(_END_SECONDS)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
