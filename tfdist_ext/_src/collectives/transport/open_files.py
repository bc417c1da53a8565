"""Raises the limit of open files for a group's connections, or reports that it is too low."""

from __future__ import annotations

import os

from absl import logging

from tfdist_ext._src.base import errors, operating_system
from tfdist_ext._src.collectives.transport import topology

if operating_system.IS_POSIX:
    import resource

# A connection in each direction, and the descriptors that ZeroMQ uses for a socket and its monitor.
_PER_PEER = 5
# With the connections for large messages and for packets.
_PER_BUSY_PEER = 10
_RESERVE = 40


def reserve(task_name: str, rank: int, size: int) -> None:
    """Makes room for the connections of one task.

    Raises:
        ClusterSpecError: The hard limit is below what an all-reduce of the group needs.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    in_use = len(os.listdir("/dev/fd")) + _RESERVE
    most = in_use + _PER_BUSY_PEER * size
    if soft == resource.RLIM_INFINITY or soft >= 2 * most:
        return
    # The rest is for the program's own files.
    limit = soft + most if hard == resource.RLIM_INFINITY else min(soft + most, hard)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    partners = min(size - 1, 2 * size.bit_length())
    needed = min(most, in_use + _PER_PEER * len(topology.first_peers(rank, size)) + _PER_BUSY_PEER * partners)
    fix = (
        f"Raise it to {2 * most} or more: with `ulimit -n` as root, `LimitNOFILE` in systemd, or `--ulimit nofile` "
        "in Docker."
    )
    if limit < needed:
        raise errors.ClusterSpecError(
            f"{task_name} needs about {needed} open files in a group of {size} tasks, but its hard limit is "
            f"{hard}. {fix}"
        )
    if limit < most:
        logging.log_first_n(
            logging.WARNING,
            "%s can open %d files, too few for tables sharded over %d tasks. %s",
            *(1, task_name, limit, size, fix),
        )
