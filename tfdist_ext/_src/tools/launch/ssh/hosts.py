"""Parses host lists, and assigns tasks to hosts. Pure."""

from __future__ import annotations

import collections
import itertools
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from tfdist_ext._src.base.errors import ClusterSpecError
from tfdist_ext._src.base.input_limits import MAX_TASKS, MAX_TASKS_PER_HOST
from tfdist_ext._src.base.json_input import shortened
from tfdist_ext._src.cluster.discovery import slurm
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.jobs.plan import JobShape, check_tasks_of_host

# A leading hyphen would make the name an option of ssh.
_NAME = re.compile(r"(?:\w[\w.@\\-]*@)?[\w:][\w.:%-]*")
_MAX_NAME_LENGTH = 1024
_SSH_PORT = "22"
_ENTRY = re.compile(r"(?P<name>(?:[^:\[\]]|\[[^\[\]]+\])*)(?::(?P<slots>[0-9]+))?")
_ADDRESS = re.compile(r"\[([^\[\]]*[:.][^\[\]]*)\]")
_LINE = re.compile(r"(?P<name>\S+)(?:\s+slots\s*=\s*(?P<slots>[0-9]+))?(?:\s+max[_-]slots\s*=\s*[0-9]+)?")


def parse_list(text: str, default_slots: int = 1) -> dict[str, int]:
    """Returns the number of workers of each host, for the value of `--hosts`.

    Raises:
        ValueError: The list is invalid.

    Example:
        >>> parse_list("one,me@two:4,[fd00::3]:2")
        {'one': 1, 'me@two': 4, 'fd00::3': 2}
        >>> parse_list("node[01-02,7]:2")
        {'node01': 2, 'node02': 2, 'node7': 2}
    """
    entries = []
    for entry in map(str.strip, re.split(r",(?![\d,-]*+\])", text)):
        if not (found := _ENTRY.fullmatch(entry)):
            raise ValueError(
                f"--hosts takes NAME or NAME:WORKERS, separated by commas, with IPv6 addresses in brackets; "
                f"received {entry!r}"
            )
        entries.append(("--hosts", found))
    return _slots(entries, default_slots, "--hosts")


def parse_file(text: str, path: str, default_slots: int = 1) -> dict[str, int]:
    r"""Returns the number of workers of each host, for a host file of Horovod or MPI.

    Raises:
        ValueError: A line is invalid.

    Example:
        >>> parse_file("one slots=2  # Has the data.\ntwo\ntwo\nthree:4\n", "hosts.txt")
        {'one': 2, 'two': 2, 'three': 4}
    """
    return _slots(_lines(text, path), default_slots, path)


def _lines(text: str, path: str) -> Iterator[tuple[str, re.Match[str]]]:
    for number, line in enumerate(text.splitlines(), 1):
        if not (line := line.partition("#")[0].strip()):
            continue
        place = f"{path}, line {number}"
        if not (found := (len(line.split()) == 1 and _ENTRY.fullmatch(line)) or _LINE.fullmatch(line)):
            raise ValueError(f"{place}: expected `NAME slots=N`; received {shortened(line)!r}")
        yield place, found


def _slots(entries: Iterable[tuple[str, re.Match[str]]], default_slots: int, source: str) -> dict[str, int]:
    slots: collections.Counter[str] = collections.Counter()
    for place, found in entries:
        count = int(found["slots"] or default_slots)
        if count > MAX_TASKS_PER_HOST or (found["slots"] == _SSH_PORT and found.re is _ENTRY):
            raise ValueError(
                f"{place}: {count} is the number of workers on {shortened(found['name'])}, not a port. Set ports in "
                f"~/.ssh/config. A host file takes `NAME slots=N`. The limit is {MAX_TASKS_PER_HOST} workers per host"
            )
        for name in _names(found["name"], place):
            slots[name] += count
            if slots[name] > MAX_TASKS_PER_HOST:
                raise ValueError(
                    f"{place}: {name} has more than the limit of {MAX_TASKS_PER_HOST} workers per host"
                )
            if len(slots) > MAX_TASKS:
                raise ValueError(f"{source} names more than the limit of {MAX_TASKS} hosts")
    if not slots.total():
        raise ValueError(f"{source} names no host with a worker")
    return dict(slots)


def _names(text: str, place: str) -> list[str]:
    """Removes the brackets of an address, and expands ranges as Slurm does."""
    user, at, host = text.rpartition("@")
    names = [address[1] if (address := _ADDRESS.fullmatch(host)) else host]
    if "[" in names[0] and len(text) <= _MAX_NAME_LENGTH:
        try:
            names = list(itertools.islice(slurm.expand_hosts(host), MAX_TASKS + 1))
        except ClusterSpecError:
            raise ValueError(f"{place}: {shortened(text)!r} is not a range such as node[01-03]") from None
    names = [user + at + name for name in names]
    if len(text) > _MAX_NAME_LENGTH or not all(map(_NAME.fullmatch, names)):
        raise ValueError(f"{place}: {shortened(text)!r} is not a host name")
    return names


def worker_slots(slots: Mapping[str, int]) -> list[str]:
    """Returns the host of each possible worker, in order."""
    return [name for name, count in slots.items() for _ in range(count)]


def place(shape: JobShape, slots: Mapping[str, int], workers: Sequence[str] | None = None) -> dict[Task, str]:
    """Returns the host of each task, in the order of starting.

    Tasks that train fill the slots in order. Parameter servers take turns on the hosts without slots, or else on the
    hosts with workers. Their chief and the evaluator run beside the first server, or beside the first worker.

    Args:
        shape: The job.
        slots: The number of workers of each host.
        workers: Replaces `worker_slots(slots)`.

    Raises:
        ValueError: There are too few slots.

    Example:
        >>> placed = place(JobShape(num_workers=2, chief=True, num_ps=1), {"one": 0, "two": 2})
        >>> {str(task): name for task, name in placed.items()}
        {'ps:0': 'one', 'chief:0': 'one', 'worker:0': 'two', 'worker:1': 'two'}
    """
    workers = list(worker_slots(slots) if workers is None else workers)
    if shape.num_trainers > len(workers):
        raise ValueError(
            f"the job has {shape.num_trainers} workers, but the hosts have slots for {len(workers)}. Give each host "
            "its number of workers, as in --hosts one:2,two:2"
        )
    del workers[shape.num_trainers :]
    servers = [name for name, count in slots.items() if not count] or list(dict.fromkeys(workers or slots))
    first, remaining = (servers if shape.num_ps else workers)[0], iter(workers)
    placed = {}
    for task in shape.tasks():
        if task.type == "ps":
            placed[task] = servers[task.index % len(servers)]
        elif task.type == "evaluator" or (task.type == "chief" and shape.num_ps):
            placed[task] = first
        else:
            placed[task] = next(remaining)
    for name, count in collections.Counter(placed.values()).items():
        check_tasks_of_host(count, name)
    return placed


def describe(placed: Mapping[Task, str]) -> str:
    """Lists the tasks of each host.

    Example:
        >>> describe(place(JobShape(num_workers=4), {"one": 1, "two": 3}))
        'worker:0 on one; worker:1-3 on two'
    """
    indices: dict[str, dict[str, list[int]]] = {}
    for task, name in placed.items():
        indices.setdefault(name, {}).setdefault(task.type, []).append(task.index)

    def spelled(kind: str, numbers: list[int]) -> str:
        if len(numbers) > 1 and numbers[-1] - numbers[0] == len(numbers) - 1:
            return f"{kind}:{numbers[0]}-{numbers[-1]}"
        return ", ".join(f"{kind}:{number}" for number in numbers)

    return "; ".join(
        f"{', '.join(spelled(*item) for item in kinds.items())} on {name}" for name, kinds in indices.items()
    )
