"""How does what Slurm tells a task become a cluster specification?

TensorFlow's `SlurmClusterResolver` needs `nvidia-smi`, writes CUDA_VISIBLE_DEVICES, sorts hosts by their names (n10
before n2, which is not how Slurm numbers tasks), and builds whatever number of tasks a variable names.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Mapping

from tfdist_ext._src.base.errors import ClusterSpecError
from tfdist_ext._src.base.input_limits import MAX_TASKS
from tfdist_ext._src.cluster import environment as environment_lib
from tfdist_ext._src.cluster.discovery import launchers
from tfdist_ext._src.cluster.specification import JOBS, ClusterSpecification, Task

# Bracketed ranges in one host name.
_MAX_GROUPS = 16
_LAST_PORT = 65535
_GROUP = re.compile(r"\[([^\[\]]*)\]")
_COUNT = re.compile(r"(\d{1,9})(?:\(x(\d{1,9})\))?")


def from_slurm(
    jobs: Mapping[str, int] | None = None,
    *,
    first_port: int | None = None,
    environ: Mapping[str, str] | None = None,
) -> ClusterSpecification:
    """Reads the cluster that Slurm has started, inside of one of its tasks (`srun`).

    Runs on: every task. Without TF_CONFIG the strategies do this themselves where Slurm has started several tasks.

    Args:
        jobs: Number of tasks per job, in Slurm rank order: `{"worker": 4, "ps": 2}` makes the first
            four workers. Defaults to TFDIST_EXT_SLURM_JOBS ("worker=4,ps=2"), else all are workers.
        first_port: Port of the first task of each host; the next one has the next port. By default it comes from
            SLURM_JOB_ID, so that two jobs can share a host.
        environ: Variables to read instead of the process's: SLURM_PROCID, SLURM_STEP_NODELIST,
            SLURM_STEP_TASKS_PER_NODE, SLURM_DISTRIBUTION.

    Returns:
        The specification, with this process's task.

    Raises:
        ClusterSpecError: A variable is missing or invalid, or `jobs` does not match the started tasks.

    References:
        Slurm's manual pages of `srun` (environment variables, `--distribution`) and `scontrol show hostnames`.

    Example:
        >>> environ = {"SLURM_PROCID": "2", "SLURM_STEP_NODELIST": "n[9-10]", "SLURM_STEP_TASKS_PER_NODE": "2,1"}
        >>> cluster = from_slurm(environ=environ)
        >>> [address for _, address in cluster.members], str(cluster.task)
        (['n9:8888', 'n9:8889', 'n10:8888'], 'worker:2')
    """
    hosts = list(itertools.islice(expand_hosts(_read(environ, "SLURM_STEP_NODELIST")), MAX_TASKS + 1))
    if len(hosts) > MAX_TASKS:
        raise _bad_hosts(_read(environ, "SLURM_STEP_NODELIST"))
    counts = _counts(_read(environ, "SLURM_STEP_TASKS_PER_NODE"))
    if len(hosts) != len(counts):
        raise ClusterSpecError(
            f"SLURM_STEP_NODELIST names {len(hosts)} hosts, but SLURM_STEP_TASKS_PER_NODE has task counts for "
            f"{len(counts)}. Start the tasks with srun, which sets both."
        )
    first = _port_of_job(environ) if first_port is None else first_port
    addresses = [
        address
        for own in _components(hosts, environ)
        for address in _addresses(
            [hosts[i] for i in own], [counts[i] for i in own], _distribution(environ), first
        )
    ]
    rank = _number(environ, "SLURM_PROCID")
    if rank >= len(addresses):
        raise ClusterSpecError(
            f"SLURM_PROCID must be less than the number of tasks, {len(addresses)}; received {rank}. Start the "
            "tasks with srun, which sets both."
        )
    wanted = _jobs(environ) if jobs is None else dict(jobs)
    return _specification(wanted or {"worker": len(addresses)}, addresses, rank)


def is_several_tasks(environ: Mapping[str, str] | None = None) -> bool:
    """Says whether this process is one of several that `srun` has started together.

    False for the ranks of an `mpirun` whose daemons `srun` has started, and for tasks that are declared independent.

    Args:
        environ: Variables to read instead of the process's.
    """
    return _is_in_step(environ) and not environment_lib.are_tasks_independent(environ)


def _is_in_step(environ: Mapping[str, str] | None) -> bool:
    count = (environment_lib.variable("SLURM_STEP_NUM_TASKS", environ) or "").strip()
    return (
        count.isdecimal()
        and int(count) > 1
        and environment_lib.variable("SLURM_PROCID", environ) is not None
        and launchers.mpi_launch(environ) is None
    )


def own_gpus(num_gpus: int, environ: Mapping[str, str] | None = None) -> range | None:
    """Finds which GPUs are this task's own, where all tasks of a host see all of them.

    `srun --gpus-per-task` shows each task its own already; `--gpu-bind=none`, `--gpus-per-node` and `--gres` show
    all to each.

    Args:
        num_gpus: How many this process sees.
        environ: Variables to read instead of the process's: SLURM_GPUS_ON_NODE, SLURM_LOCALID, SLURM_NODEID,
            SLURM_STEP_TASKS_PER_NODE.

    Returns:
        Their numbers, or None to keep all. With fewer GPUs than tasks, the tasks take one each in turn.

    Example:
        >>> environ = {"SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "3", "SLURM_GPUS_ON_NODE": "4",
        ...            "SLURM_LOCALID": "1", "SLURM_NODEID": "1", "SLURM_STEP_TASKS_PER_NODE": "2(x2)"}
        >>> own_gpus(4, environ)
        range(2, 4)
    """
    on_host = (environment_lib.variable("SLURM_GPUS_ON_NODE", environ) or "").strip()
    if not _is_in_step(environ) or on_host != str(num_gpus):
        return None
    counts = _counts(_read(environ, "SLURM_STEP_TASKS_PER_NODE"))
    num_tasks = counts[min(_number(environ, "SLURM_NODEID"), len(counts) - 1)]
    share = max(1, num_gpus // num_tasks)
    if share >= num_gpus:
        return None
    first = _number(environ, "SLURM_LOCALID") * share % num_gpus
    return range(first, first + share)


def _components(hosts: list[str], environ: Mapping[str, str] | None) -> list[list[int]]:
    """Groups the positions of the hosts by the components of a heterogeneous job, which number their tasks in turn."""
    components: dict[str, int] = {}
    for number in itertools.count():
        if not (listed := environment_lib.variable(f"SLURM_JOB_NODELIST_HET_GROUP_{number}", environ)):
            break
        components = dict.fromkeys(itertools.islice(expand_hosts(listed), MAX_TASKS), number) | components
    groups: dict[int, list[int]] = {}
    for position, host in enumerate(hosts):
        groups.setdefault(components.get(host, 0), []).append(position)
    return [groups[number] for number in sorted(groups)]


def _jobs(environ: Mapping[str, str] | None) -> dict[str, int]:
    text = (environment_lib.variable(environment_lib.SLURM_JOBS, environ) or "").strip()
    pairs = [part.split("=") for part in text.split(",")] if text else []
    if any(len(pair) != 2 or not re.fullmatch(r"\d{1,6}", pair[1].strip(), re.ASCII) for pair in pairs):
        raise ClusterSpecError(
            f"{environment_lib.SLURM_JOBS} is {text[:80]!r}, and should be like `chief=1,worker=4,ps=2`: the "
            "number of tasks of each job, in the order of Slurm's ranks."
        )
    return {name.strip(): int(count) for name, count in pairs if int(count)}


def _port_of_job(environ: Mapping[str, str] | None) -> int:
    """Gives jobs that follow each other ports of their own, below those that Linux gives to clients."""
    text = (environment_lib.variable("SLURM_JOB_ID", environ) or "").strip()
    return 10_000 + int(text) % 300 * 64 if text.isdecimal() else 8888


def _specification(jobs: Mapping[str, int], addresses: list[str], rank: int) -> ClusterSpecification:
    unknown = [name for name in jobs if name not in JOBS]
    if unknown:
        raise ClusterSpecError(
            f"Job `{unknown[0]}` is not one of {', '.join(JOBS)}: correct argument `jobs`."
        )
    if sum(jobs.values()) != len(addresses) or min(jobs.values(), default=0) < 1:
        raise ClusterSpecError(
            f"Argument `jobs` has {sum(jobs.values())} tasks ({dict(jobs)}), but Slurm has started "
            f"{len(addresses)}. Each job needs at least one task, and the total must equal srun's --ntasks."
        )
    rest = iter(enumerate(addresses))
    members: dict[str, dict[int, str]] = {}
    task = None
    for name, count in jobs.items():
        members[name] = {}
        for index, (number, address) in enumerate(itertools.islice(rest, count)):
            members[name][index] = address
            task = Task(name, index) if number == rank else task
    assert task is not None  # rank < len(addresses)
    return ClusterSpecification.from_jobs(members, task=task)


def _addresses(hosts: list[str], counts: list[int], distribution: str, first_port: int) -> list[str]:
    """Returns the address of each task, in the order of Slurm's numbers."""
    if first_port + max(counts) - 1 > _LAST_PORT or first_port < 1:
        raise ClusterSpecError(
            f"Argument `first_port` must leave {max(counts)} consecutive ports between 1 and {_LAST_PORT}, one "
            f"for each task of a host; received {first_port}."
        )
    tasks = [(host, place) for host, count in zip(hosts, counts, strict=True) for place in range(count)]
    if distribution == "cyclic":
        tasks.sort(key=lambda task: task[1])  # Stable: the first task of each host, then the second ones.
    return [f"{host}:{first_port + place}" for host, place in tasks]


def _distribution(environ: Mapping[str, str] | None) -> str:
    named = (
        (environment_lib.variable("SLURM_DISTRIBUTION", environ) or "block")
        .split(",")[0]
        .split(":")[0]
        .lower()
    )
    if named not in ("block", "cyclic"):
        raise ClusterSpecError(
            f"SLURM_DISTRIBUTION is `{named}`, which is unsupported: tasks cannot be mapped to hosts. Start srun "
            "with --distribution=block or cyclic, or set TF_CONFIG."
        )
    return named


def _read(environ: Mapping[str, str] | None, name: str) -> str:
    text = (environment_lib.variable(name, environ) or "").strip()
    if not text:
        raise ClusterSpecError(f"{name} is not set: start the tasks with srun, or set TF_CONFIG instead.")
    return text


def _number(environ: Mapping[str, str] | None, name: str) -> int:
    text = _read(environ, name)
    if not re.fullmatch(r"\d{1,9}", text, re.ASCII):
        raise ClusterSpecError(f"{name} is {text[:80]!r}, and should be a non-negative integer.")
    return int(text)


def _counts(text: str) -> list[int]:
    """Expands `2(x3),1` to [2, 2, 2, 1]."""
    counts: list[int] = []
    for part in text.split(","):
        found = _COUNT.fullmatch(part)
        count, times = (int(found[1]), int(found[2] or 1)) if found else (0, 0)
        if not 0 < count * times <= MAX_TASKS or sum(counts) + count * times > MAX_TASKS:
            raise ClusterSpecError(
                f"SLURM_STEP_TASKS_PER_NODE is {text[:80]!r}, and should be like `2(x3),1`: the number of "
                f"tasks on each host, at most {MAX_TASKS} in total."
            )
        counts += [count] * times
    return counts


def expand_hosts(text: str) -> Iterator[str]:
    """Expands `a[1-2,08],b` to a1, a2, a08, b."""
    for part in re.split(r",(?![\d,-]*+\])", text):
        if (
            not part
            or not part.count("[") == part.count("]") <= _MAX_GROUPS
            or re.search(r"[^\w.\[\],-]", part)
        ):
            raise _bad_hosts(text)
        yield from _expanded(part, text)


def _expanded(part: str, text: str) -> Iterator[str]:
    found = _GROUP.search(part)
    if found is None:
        if "[" in part or "]" in part:
            raise _bad_hosts(text)
        yield part
        return
    for number in _numbers(found[1], text):
        for rest in _expanded(part[found.end() :], text) if part[found.end() :] else [""]:
            yield part[: found.start()] + number + rest


def _numbers(ranges: str, text: str) -> Iterator[str]:
    for one in ranges.split(","):
        ends = re.fullmatch(r"(\d{1,9})(?:-(\d{1,9}))?", one, re.ASCII)
        if ends is None:
            raise _bad_hosts(text)
        first, last = int(ends[1]), int(ends[2] or ends[1])
        if not 0 <= last - first < MAX_TASKS:
            raise _bad_hosts(text)
        # Leading zeros are part of the name.
        yield from (str(number).zfill(len(ends[1])) for number in range(first, last + 1))


def _bad_hosts(text: str) -> ClusterSpecError:
    return ClusterSpecError(
        f"SLURM_STEP_NODELIST is {text[:80]!r}, and should be like `node[1-3,08],other`, with at most "
        f"{MAX_TASKS} hosts. `scontrol show hostnames` expands it."
    )
