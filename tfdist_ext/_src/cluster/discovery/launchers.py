"""Recognizes the launcher that started several copies of this program, from its environment variables."""

from __future__ import annotations

import dataclasses
import os
import re
from collections.abc import Mapping

from tfdist_ext._src.base.errors import ClusterSpecError
from tfdist_ext._src.cluster import environment

IF_INTENDED = f"If separate models are intended, set {environment.INDEPENDENT_TASKS}=1."


@dataclasses.dataclass(frozen=True)
class Launcher:
    """A launcher of MPI ranks.

    Attributes:
        name: Its name in messages.
        rank: The variable with the rank.
        size: The variable with the number of ranks, which may be unset.
        local_size: The variable with the number of ranks on this host, which may be unset.
        signs: The variables other than `rank` that identify it.
        export: Its option that sets the variable `{name}` to `{value}` on all hosts.
        unbind: Its option that turns off a default binding to CPUs; empty if it has none.
        is_also_of_srun: Whether one of the MPI plugins of `srun` sets the same variables.
    """

    name: str
    rank: str
    size: str = "PMI_SIZE"
    local_size: str = "PMI_LOCAL_SIZE"
    signs: tuple[str, ...] = ()
    export: str = "{name}={value}"
    unbind: str = ""
    is_also_of_srun: bool = False


OPEN_MPI = Launcher(
    "Open MPI's mpirun",
    "OMPI_COMM_WORLD_RANK",
    "OMPI_COMM_WORLD_SIZE",
    "OMPI_COMM_WORLD_LOCAL_SIZE",
    signs=("OMPI_COMM_WORLD_SIZE",),
    export="-x {name}={value}",
    unbind="--bind-to none",
)
# A launcher comes before those that can start its daemons, whose variables the ranks inherit.
_LAUNCHERS = (
    OPEN_MPI,
    # Hydra, of MPICH, Intel MPI and MVAPICH.
    Launcher(
        "mpiexec",
        "MPI_LOCALRANKID",
        local_size="MPI_LOCALNRANKS",
        signs=("MPI_LOCALNRANKS",),
        export="-genv {name} {value}",
    ),
    Launcher(
        "mpirun_rsh",
        "MV2_COMM_WORLD_RANK",
        "MV2_COMM_WORLD_SIZE",
        "MV2_COMM_WORLD_LOCAL_SIZE",
        signs=("MV2_COMM_WORLD_SIZE",),
    ),
    Launcher("mpirun_rsh", "MVP_COMM_WORLD_RANK", "MVP_COMM_WORLD_SIZE", "MVP_COMM_WORLD_LOCAL_SIZE"),
    Launcher("Flux", "FLUX_TASK_RANK", "FLUX_JOB_SIZE"),
    Launcher("jsrun", "JSM_NAMESPACE_RANK", "JSM_NAMESPACE_SIZE", "JSM_NAMESPACE_LOCAL_SIZE"),
    Launcher("poe", "MP_CHILD", "MP_PROCS"),
    Launcher("aprun", "ALPS_APP_PE", unbind="-cc none", is_also_of_srun=True),
    Launcher(
        "Cray's mpiexec",
        "PALS_RANKID",
        local_size="PALS_LOCAL_SIZE",
        unbind="--cpu-bind none",
        is_also_of_srun=True,
    ),
    Launcher("a PMIx launcher", "PMIX_RANK", is_also_of_srun=True),
    Launcher("a PMI launcher", "PMI_RANK", signs=("PMI_SIZE",), is_also_of_srun=True),
    Launcher("a PMI launcher", "PMI_ID"),
)
# Launchers without MPI, such as torchrun, DeepSpeed, horovodrun and AWS Batch, and unknown ones with similar names.
_OTHER_SIZE = re.compile(r"(\w+_)?WORLD_SIZE|HOROVOD_SIZE|AWS_BATCH_JOB_NUM_NODES")
_OTHER_RANK = re.compile(r"(\w+_)?(GLOBAL|LOCAL|MPI|NODE|TASK|WORLD)_?RANK(ID)?")


@dataclasses.dataclass(frozen=True)
class Launch:
    """What an MPI launcher's variables state about this process.

    Attributes:
        launcher: The launcher.
        size: The number of ranks, or None if only MPI knows it.
        min_size: A lower bound of that number.
        local_size: The number of ranks on this host, or None.
        is_first: Whether the launcher's rank variable is 0.
    """

    launcher: Launcher
    size: int | None
    min_size: int
    local_size: int | None
    is_first: bool


def mpi_launch(environ: Mapping[str, str] | None = None) -> Launch | None:
    """Returns the launch of this process by an MPI launcher other than `srun`, even if it has a single rank.

    Within a Slurm allocation, `mpirun` starts its daemons with `srun`, so the ranks have Slurm's variables too.

    Example:
        >>> mpi_launch({"PALS_RANKID": "2"}).min_size
        3
    """
    for launcher in _LAUNCHERS:
        if all(_number(name, environ) is None for name in (launcher.rank, *launcher.signs)):
            continue
        rank, size, local_size = (
            _number(name, environ) for name in (launcher.rank, launcher.size, launcher.local_size)
        )
        if launcher.is_also_of_srun and _is_of_srun(rank, size, environ):
            return None
        return Launch(launcher, size, size or max((rank or 0) + 1, local_size or 1), local_size, not rank)
    return None


def several_ranks(environ: Mapping[str, str] | None = None) -> Launch | None:
    """Returns `mpi_launch` if it can have several ranks, and the user has not declared them independent."""
    launch = mpi_launch(environ)
    return (
        None if launch is None or launch.size == 1 or environment.are_tasks_independent(environ) else launch
    )


def reject_separate_copies(environ: Mapping[str, str] | None = None) -> None:
    """Checks that no unsupported launcher has started several copies of a process that has no cluster.

    Raises:
        ClusterSpecError: One has, and the user has not declared the copies independent.
    """
    if environment.are_tasks_independent(environ):
        return
    for name in sorted(environment.inherited() if environ is None else environ):
        number = _number(name, environ) or 0
        if (number > 1 and _OTHER_SIZE.fullmatch(name)) or (number > 0 and _OTHER_RANK.fullmatch(name)):
            raise ClusterSpecError(
                f"{name}={number} shows that a launcher such as torchrun has started several copies of this program, "
                "but they form no cluster: each would train a separate model. To train one model, start the program "
                f"with `tfdist-ext run`, mpirun or srun instead, or set TF_CONFIG. {IF_INTENDED}"
            )


def is_in_shell_of_srun(environ: Mapping[str, str] | None = None) -> bool:
    """Returns whether this process was started from `srun --pty bash`, whose other tasks do not repeat commands."""
    has_terminal = _number("SLURM_PTY_PORT", environ) is not None
    return has_terminal and _number("SLURM_TASK_PID", environ) not in (None, os.getpid())


def _is_of_srun(rank: int | None, size: int | None, environ: Mapping[str, str] | None) -> bool:
    num_tasks = _number("SLURM_STEP_NUM_TASKS", environ)
    return (
        num_tasks is not None
        and size in (None, num_tasks)
        and rank in (None, _number("SLURM_PROCID", environ))
        and (environment.variable("PMIX_NAMESPACE", environ) or "slurm").startswith("slurm")
    )


def _number(name: str, environ: Mapping[str, str] | None) -> int | None:
    text = (environment.variable(name, environ) or "").strip()
    return int(text) if text.isdecimal() and len(text) < 10 else None
