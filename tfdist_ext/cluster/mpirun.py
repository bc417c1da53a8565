"""Derives the cluster of a job that an MPI launcher started without TF_CONFIG."""

from __future__ import annotations

import dataclasses
import functools
import json
import secrets
import socket
from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext.cluster import environment, gpus, mpi_session, slurm
from tfdist_ext.cluster.ports import ReservedPorts
from tfdist_ext.cluster.specification import ClusterSpecification, Task
from tfdist_ext.cluster.tf_config import to_tf_config
from tfdist_ext.errors import ClusterSpecError

# The default of the argument `all_reduce`; `tfdist-ext run --mpi` sets it.
ALL_REDUCE = "TFDIST_EXT_ALL_REDUCE"
# Set by Open MPI, by MPICH and its derivatives, and by MVAPICH. The last counts only the ranks of one host.
_SIZES = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "MV2_COMM_WORLD_SIZE", "MPI_LOCALNRANKS")
_RECORD_BYTES = 4096


@dataclasses.dataclass(frozen=True, kw_only=True)
class Job:
    """What the ranks have agreed on.

    Attributes:
        cluster: One worker for each rank, in the order of the ranks.
        secret: A new cluster secret, which MPI has transferred unencrypted.
        gpu_share: This rank's position among those that see the same GPUs, and their number.
    """

    cluster: ClusterSpecification
    secret: str = dataclasses.field(repr=False)
    gpu_share: tuple[int, int]


current: Job | None = None


def num_ranks(environ: Mapping[str, str] | None = None) -> int:
    """Returns how many ranks mpirun has started; 1 without it, and if Slurm's variables describe the same tasks.

    Within a Slurm allocation, mpirun starts a daemon on each host with `srun`, and the ranks inherit its variables.
    """
    sizes = [environment.variable(name, environ) or "" for name in _SIZES]
    size = next((int(size) for size in sizes if size.isdecimal()), 1)
    is_of_slurm = environment.variable("SLURM_STEP_NUM_TASKS", environ) == str(size)
    return 1 if is_of_slurm and slurm.is_several_tasks(environ) else size


def job_of(cluster: ClusterSpecification) -> Job | None:
    """Returns the job if `join` has derived this cluster."""
    return current if current is not None and current.cluster == cluster else None


def join(timeout_seconds: float | None = None) -> ClusterSpecification:
    """Exchanges addresses with all ranks, and sets TF_CONFIG and the GPU share as `tfdist-ext run` would.

    Runs on: every rank.

    Raises:
        ClusterSpecError: The launcher belongs to another MPI library.
        ImportError: mpi4py or the MPI library is missing.
        StartupTimeoutError: A rank did not start in time.
    """
    global current
    if current is None:
        timeout_seconds = timeout_seconds or environment.start_timeout_seconds(default=120.0)
        session = mpi_session.start(timeout_seconds)
        rank, records = session.set_up(functools.partial(_exchange_records, session), timeout_seconds)
        check_size(session, max(num_ranks(), len(records)))
        if len(records) == 1:
            return ClusterSpecification()
        current = plan_job(rank, records)
        environment.set_variable(environment.TF_CONFIG, to_tf_config(current.cluster))
        for name, value in gpus.share_variable(*current.gpu_share, environment.inherited()).items():
            environment.set_variable(name, value)
    return current.cluster


def check_size(session: mpi_session.Session, num_workers: int) -> None:
    """Raises `ClusterSpecError` unless MPI has one rank for each worker."""
    size = session.mpi.COMM_WORLD.size
    if size != num_workers:
        raise ClusterSpecError(
            f"The job has {num_workers} workers, but MPI_COMM_WORLD has size {size}. Start one rank for each worker "
            f"with the `mpirun` of the library that mpi4py loads ({session.mpi.get_vendor()[0]}), with "
            "`srun --mpi=pmix` or `--mpi=pmi2`, or with `tfdist-ext run --mpi`."
        )


def plan_job(rank: int, records: Sequence[Mapping[str, Any]]) -> Job:
    """Builds the job from the records of all ranks. The ranks of a single host use loopback."""
    is_local = len({record["node"] for record in records}) == 1
    workers = [f"{'127.0.0.1' if is_local else record['host']}:{record['port']}" for record in records]
    places = [(record["node"], record["gpus"]) for record in records]
    return Job(
        cluster=ClusterSpecification.from_jobs({"worker": workers}, task=Task("worker", rank)),
        secret=records[0]["secret"],
        gpu_share=(places[:rank].count(places[rank]), places.count(places[rank])),
    )


def _exchange_records(session: mpi_session.Session) -> tuple[int, list[dict[str, Any]]]:
    world = session.mpi.COMM_WORLD
    # Containers can have the same host name and different loopback interfaces.
    neighbors = world.Split_type(session.mpi.COMM_TYPE_SHARED)
    (first,) = neighbors.group.Translate_ranks([0], world.group)
    neighbors.Free()
    reserved = ReservedPorts(1)
    record = {
        "node": f"{socket.gethostname()}/{first}",
        "host": socket.gethostname(),
        "port": reserved.ports[0],
        "gpus": environment.variable(gpus.VISIBLE_DEVICES),
        "secret": secrets.token_hex(32),
    }
    records = bytearray(world.size * _RECORD_BYTES)
    world.Allgather(json.dumps(record).encode().ljust(_RECORD_BYTES), records)
    reserved.release()
    starts = range(0, len(records), _RECORD_BYTES)
    return world.rank, [json.loads(records[start : start + _RECORD_BYTES]) for start in starts]
