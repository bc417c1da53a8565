"""Finds the elastic workers that have not restored the newest checkpoint, because each has its own disk.

DIR/.saved-by-leader    on a worker that does not write: shows that the run has checkpoints on another host
DIR/.worker-TASK        holds the number of the job in which a worker has last used this directory
"""

from __future__ import annotations

import contextlib
import pathlib
from collections.abc import Mapping
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext._src.base import errors, operating_system
from tfdist_ext._src.cluster.addresses import spans_hosts

_TRACE = ".saved-by-leader"


class Restored(NamedTuple):
    """What one worker has at the start of a `fit`.

    Attributes:
        is_complete: Whether the call had finished.
        step: Updates applied.
        seed: Its global seed.
        has_only_trace: Whether its directory has no checkpoint, but shows that a leader has saved.
        directory: Its directory.
    """

    is_complete: bool
    step: int
    seed: int | None
    has_only_trace: bool
    directory: str


def has_own_disks(strategy: tf.distribute.Strategy, directory: str) -> bool:
    """Returns whether the workers are on several hosts, and the directory is on a disk of this one."""
    return may_have_own_disks(strategy, directory) and operating_system.is_on_local_disk(directory)


def may_have_own_disks(strategy: tf.distribute.Strategy, directory: str) -> bool:
    """Returns whether the workers are on several hosts, and the directory is a path."""
    cluster = strategy.cluster_resolver.cluster_spec()
    addresses = (address for job in cluster.jobs for address in cluster.job_tasks(job) if address)
    return "://" not in directory and spans_hosts(addresses)


def sign(directory: str, task: str, job: int | None) -> None:
    """Notes that a worker uses a directory."""
    with contextlib.suppress(OSError):
        pathlib.Path(directory).mkdir(parents=True, exist_ok=True)
        _signature(directory, task).write_text(str(job))


def is_signed(directory: str, task: str, job: int | None) -> bool:
    """Returns whether another worker of this job has called `sign` on the same directory."""
    try:
        return _signature(directory, task).read_bytes() == str(job).encode()
    except OSError:
        return False


def _signature(directory: str, task: str) -> pathlib.Path:
    return pathlib.Path(directory, f".worker-{task.replace(':', '-')}")


def leave_trace(directory: str) -> None:
    """Notes that the leader saves. A full or read-only disk of another worker must not stop training."""
    with contextlib.suppress(OSError):
        pathlib.Path(directory).mkdir(parents=True, exist_ok=True)
        pathlib.Path(directory, _TRACE).touch()


def has_trace(directory: str) -> bool:
    """Returns whether `leave_trace` was called for a directory."""
    return "://" not in directory and pathlib.Path(directory, _TRACE).exists()


def behind(workers: Mapping[str, Restored]) -> list[str]:
    """Returns the workers that must receive the state of another one.

    Raises:
        CheckpointCorruptError: The run has saved, but none of these workers has a checkpoint of it.
        CheckpointMismatchError: The disks belong to runs with different seeds.
    """
    source, newest = max(workers.items(), key=lambda item: item[1][:2])
    traces = [name for name, one in workers.items() if one.has_only_trace]
    if traces and not (newest.is_complete or newest.step):
        raise errors.CheckpointCorruptError(
            f"An earlier run has saved to {newest.directory}, as the disk of {traces[0]} shows, but none of "
            f"{', '.join(workers)} has its checkpoints. Add a host that has them. To start a new run, choose "
            "another directory, or delete this one on all hosts.",
            path=newest.directory,
        )
    found = [name for name, one in workers.items() if one[:2] < newest[:2]]
    if other := next((name for name in found if workers[name].seed != newest.seed), None):
        raise errors.CheckpointMismatchError(
            f"{source} resumes a run from step {newest.step}, but {other} has another random seed. Give all workers "
            "the seed of that run; under `tfdist-ext train`, delete the checkpoint directory of "
            f"{other}, and pass the --seed that the first run printed.",
            path=workers[other].directory,
        )
    return found
