"""The runs that the scaling benchmark compares, and how their processes start."""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import os

from benchmarks.scaling.tasks import Ranks, Task, command
from benchmarks.scaling.workloads import TABLE_RUNS, WORKLOADS
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.tools.launch.jobs import mpi
from tfdist_ext._src.tools.launch.tuning.host import Host
from tfdist_ext._src.tools.launch.tuning.settings import Settings, worker_runtime


@dataclasses.dataclass(frozen=True)
class Run:
    """One way to train a workload.

    Attributes:
        title: Its name in tables and plots.
        num_cores: The cores that it uses. Its global batch is this multiple of the workload's batch.
        package: An optional package that it requires.
    """

    title: str
    num_cores: int = 2
    package: str | None = None


RUNS = {
    "plain": Run("Keras, 1 core", 1),
    "both": Run("Keras, both cores"),
    "limit": Run("2 independent Keras runs"),
    "synchronous": Run("tfdist_ext, synchronous"),
    "unmatched": Run("tfdist_ext, not matching one device"),
    "mpi": Run("tfdist_ext, MPI", package="mpi4py"),
    "elastic": Run("tfdist_ext, elastic"),
    "collection": Run("tfdist_ext, collection", package="numba"),
    "no-numba": Run("tfdist_ext, collection without Numba"),
    "raw": Run("tfdist_ext, collection with raw IDs"),
    "sharded": Run("tfdist_ext, a layer per feature"),
    "stacked": Run("tfdist_ext, one table stacked by hand"),
    "servers": Run("tfdist_ext, parameter servers"),
    "stock": Run("Stock TensorFlow"),
    "torch": Run("PyTorch, 1 core", 1, "torch"),
    "ddp": Run("PyTorch DDP", package="torch"),
    "torchrec": Run("TorchRec", package="torchrec"),
}


def is_available(name: str, kind: str) -> bool:
    """Returns whether a run is installed and applies to a workload."""
    workload, package = WORKLOADS[name], RUNS[kind].package
    omitted = ("both", "limit", "stock") if workload.table_rows else (*TABLE_RUNS, "torchrec")
    if kind in omitted or (package == "torch" and not workload.has_torch):
        return False
    if kind == "mpi":
        return mpi.is_installed()
    return package is None or importlib.util.find_spec(package) is not None


def variables(name: str, num_cores: int, is_tuned: bool) -> dict[str, str]:
    """Returns the environment of a process. All runs of a workload get the same settings, including PyTorch's."""
    if not is_tuned:
        return {}
    settings = Settings(onednn=True, keep_memory=True, xla=WORKLOADS[name].gains_from_xla or None)
    return worker_runtime(settings, 0, host=Host(num_cpus=num_cores, pinnable_cpus=())).variables


def start(stack: contextlib.ExitStack, name: str, kind: str, folder: str, is_tuned: bool) -> list[Task]:
    """Starts the tasks of a run: the workers, followed by the server and the chief if there are any."""

    def task(cores: list[int], config: dict[str, object] | None = None) -> Task:
        return Task(stack, command(cores, name, kind, folder), config, variables(name, len(cores), is_tuned))

    if kind in ("plain", "both", "limit", "torch"):
        return [task({"both": [0, 1], "limit": [1]}.get(kind, [0]))]
    if kind == "mpi":
        commands = [command([core], name, kind, folder) for core in (0, 1)]
        return [Ranks(stack, commands, os.path.join(folder, "requests"), variables(name, 1, is_tuned))]
    reserved = ReservedPorts(4)
    addresses = [f"127.0.0.1:{port}" for port in reserved.ports]
    reserved.release()
    cluster = {"worker": addresses[:2]}
    if kind == "servers":
        cluster |= {"ps": addresses[2:3], "chief": addresses[3:]}
    return [
        task(
            [index] if job == "worker" else [0, 1],
            {"cluster": cluster, "task": {"type": job, "index": index}},
        )
        for job, members in cluster.items()
        for index in range(len(members))
    ]


def steps_per_round(name: str, kind: str) -> int:
    """Returns the number of timed steps."""
    if WORKLOADS[name].table_rows and kind == "plain":
        return 1  # Keras copies every table in every step, which takes up to seconds.
    # A step of the parameter servers is the batch of one worker.
    return WORKLOADS[name].steps * (2 if kind == "servers" else 1)
