"""Derives the cluster of a job that an MPI launcher started without TF_CONFIG."""

from __future__ import annotations

import array
import collections
import dataclasses
import functools
import json
import os
import secrets
import signal
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any

from absl import logging

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.base.errors import ClusterSpecError
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery import launchers
from tfdist_ext._src.cluster.discovery.tf_config import to_tf_config
from tfdist_ext._src.cluster.host import gpus, rank_cpus
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.lifecycle import mpi_session
from tfdist_ext._src.cluster.specification import ClusterSpecification, Task

# The default of the argument `all_reduce`; `tfdist-ext run --mpi` sets it.
ALL_REDUCE = "TFDIST_EXT_ALL_REDUCE"
_SHARED_PREFIXES = ("TFDIST_EXT_", "KERAS_")
_HANDLER_POLL_SECONDS = 1.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Job:
    """What the ranks have agreed on.

    Attributes:
        cluster: One worker for each rank, in the order of the ranks.
        secret: A new cluster secret, which MPI has transferred unencrypted.
        gpu_share: This rank's position among those that see the same GPUs, and their number.
        unshared: For each of the package's variables that only some ranks have, a message with the fix.
    """

    cluster: ClusterSpecification
    secret: str = dataclasses.field(repr=False)
    gpu_share: tuple[int, int]
    unshared: Mapping[str, str]


current: Job | None = None


def job_of(cluster: ClusterSpecification) -> Job | None:
    """Returns the job if `join` has derived this cluster."""
    return current if current is not None and current.cluster == cluster else None


def join(launch: launchers.Launch | None, timeout_seconds: float | None = None) -> ClusterSpecification:
    """Exchanges addresses with all ranks, and sets TF_CONFIG, the threads and the GPUs as `tfdist-ext run` would.

    Runs on: every rank.

    Args:
        launch: What the launcher's variables state; None if no launcher was recognized.
        timeout_seconds: How long to wait for the ranks.

    Raises:
        ClusterSpecError: The launcher belongs to another MPI library.
        ImportError: mpi4py or the MPI library is missing.
        StartupTimeoutError: A rank did not start in time.
    """
    operating_system.require_posix()
    global current
    if current is None:
        launcher = launch.launcher if launch else None
        timeout_seconds = timeout_seconds or environment.start_timeout_seconds(default=120.0)
        binding = rank_cpus.observe(launcher)
        session = mpi_session.start(timeout_seconds)
        exchange = functools.partial(_exchange_records, session, binding)
        rank, records = session.set_up(exchange, timeout_seconds)
        if launch is not None and len(records) < launch.min_size:
            check_size(session, launch.min_size)
        if len(records) == 1:
            return ClusterSpecification()
        current = plan_job(rank, records, launcher)
        environment.set_variable(environment.TF_CONFIG, to_tf_config(current.cluster))
        for name, value in gpus.share_variable(*current.gpu_share, environment.inherited()).items():
            environment.set_variable(name, value)
        share, idle = plan_cpus(rank, records, launcher)
        rank_cpus.use_threads(share, launcher, warns=rank == 0)
        for warning in filter(None, [idle, *current.unshared.values()] if rank == 0 else []):
            logging.warning("%s", warning)
        if launcher is launchers.OPEN_MPI:
            _stop_on_sigusr1(session.mpi.get_vendor()[1][0], warns=rank == 0)
    return current.cluster


def adapt_without_joining() -> None:
    """Divides the CPUs and handles signals as `join` does, for a rank that is alone or has another cluster."""
    launch = launchers.mpi_launch()
    if launch is not None and current is None and environment.variable(environment.MPI_SOCKET) is None:
        _adapt(launch)


@functools.cache
def _adapt(launch: launchers.Launch) -> None:
    rank_cpus.take_share_without_mpi(launch, socket.gethostname())
    if launch.launcher is launchers.OPEN_MPI:
        _stop_on_sigusr1(5 if environment.variable("PRTE_LAUNCHED") else 4, warns=launch.is_first)


def check_size(session: mpi_session.Session, num_workers: int) -> None:
    """Raises `ClusterSpecError` unless MPI has one rank for each worker."""
    if session.size != num_workers:
        raise ClusterSpecError(
            f"The job has {num_workers} workers, but MPI_COMM_WORLD has size {session.size}. "
            f"{mpi_session.how_to_start(session.mpi)}"
        )


def plan_job(
    rank: int, records: Sequence[Mapping[str, Any]], launcher: launchers.Launcher | None = None
) -> Job:
    """Builds the job from the records of all ranks. The ranks of a single host use loopback."""
    is_local = len({record["node"] for record in records}) == 1
    workers = [f"{'127.0.0.1' if is_local else record['host']}:{record['port']}" for record in records]
    places = [(record["node"], record["gpus"]) for record in records]
    unshared = {}
    for name in sorted({name for record in records for name in record["variables"]}):
        has_it = [name in record["variables"] for record in records]
        if not all(has_it):
            # Without a value, Open MPI forwards that of its own environment, which keeps it off the command line.
            fix = (
                f"Pass `-x {name}` to mpirun." if launcher is launchers.OPEN_MPI else "Set it on every rank."
            )
            one, other = has_it.index(True), has_it.index(False)
            unshared[name] = (
                f"{name} is set on rank {one}, but not on rank {other} ({records[other]['host']}). {fix}"
            )
    return Job(
        cluster=ClusterSpecification.from_jobs({"worker": workers}, task=Task("worker", rank)),
        secret=records[0]["secret"],
        gpu_share=(places[:rank].count(places[rank]), places.count(places[rank])),
        unshared=unshared,
    )


def plan_cpus(
    rank: int, records: Sequence[Mapping[str, Any]], launcher: launchers.Launcher | None
) -> tuple[int, str | None]:
    """Returns a rank's number of threads, and a warning if the launcher's default binding leaves CPUs idle."""
    by_node = collections.defaultdict(list)
    for record in records:
        by_node[record["node"]].append(rank_cpus.Binding(**record["binding"]))
    share = rank_cpus.share_of(rank_cpus.Binding(**records[rank]["binding"]), by_node[records[rank]["node"]])
    # Only the ranks on the host of mpirun can see its options.
    if launcher is None or any(record["binding"]["is_chosen"] for record in records):
        return share, None
    hosts = {record["node"]: record["host"] for record in records}
    warnings = (
        rank_cpus.idle_warning(launcher, hosts[node], own[0], rank_cpus.share_of(own[0], own), len(own))
        for node, own in by_node.items()
    )
    return share, next(filter(None, warnings), None)


def _exchange_records(
    session: mpi_session.Session, binding: rank_cpus.Binding
) -> tuple[int, list[dict[str, Any]]]:
    mpi, world = session.mpi, session.mpi.COMM_WORLD
    # Containers can have the same host name and different loopback interfaces.
    neighbors = world.Split_type(mpi.COMM_TYPE_SHARED)
    (first,) = neighbors.group.Translate_ranks([0], world.group)
    neighbors.Free()
    reserved = ReservedPorts(1)
    record = {
        "node": f"{socket.gethostname()}/{first}",
        "host": socket.gethostname(),
        "port": reserved.ports[0],
        "gpus": environment.variable(gpus.VISIBLE_DEVICES),
        "secret": secrets.token_hex(32),
        "binding": dataclasses.asdict(binding),
        "variables": [
            name
            for name, value in environment.inherited().items()
            if value and name.startswith(_SHARED_PREFIXES)
        ],
    }
    own = json.dumps(record).encode()
    longest = array.array("q", [len(own)])
    world.Allreduce(mpi.IN_PLACE, longest, mpi.MAX)
    (length,) = longest
    records = bytearray(world.size * length)
    world.Allgather(own.ljust(length), records)
    reserved.release()
    return world.rank, [
        json.loads(records[start : start + length]) for start in range(0, len(records), length)
    ]


def _stop_on_sigusr1(major_version: int, *, warns: bool) -> None:
    """Makes SIGUSR1 act as SIGTERM. Open MPI forwards it to the ranks without killing them afterwards."""
    if (
        threading.current_thread() is not threading.main_thread()
        or signal.getsignal(signal.SIGUSR1) != signal.SIG_DFL
    ):
        return
    signal.signal(signal.SIGUSR1, lambda *_: os.kill(os.getpid(), signal.SIGTERM))
    if warns and not (major_version < 5 and environment.variable("OMPI_MCA_odls_base_sigkill_timeout")):
        threading.Thread(
            target=_warn_of_the_kill, args=(major_version,), name="tfdist_ext SIGTERM", daemon=True
        ).start()


def _warn_of_the_kill(major_version: int) -> None:
    """Warns once the program handles SIGTERM, as a checkpoint manager does."""
    while not callable(signal.getsignal(signal.SIGTERM)):
        time.sleep(_HANDLER_POLL_SECONDS)
    logging.warning(
        "Open MPI kills the ranks at most a second after it forwards SIGTERM, which can be too early to save a "
        "checkpoint. To stop this job, send SIGUSR1 to mpirun instead%s.",
        ", or pass `--mca odls_base_sigkill_timeout SECONDS`"
        if major_version < 5
        else "; Open MPI 5 no longer has `odls_base_sigkill_timeout`",
    )
