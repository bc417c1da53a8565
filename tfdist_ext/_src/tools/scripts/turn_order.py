"""Decides which workers run a stretch of a script next."""

from __future__ import annotations

from collections.abc import Collection, Sequence


def next_ranks(hosts: Sequence[object], done: Collection[int], has_settled: bool) -> list[int]:
    """Returns the workers that may run at the same time; none once all are done.

    Workers run one at a time, the leader first, until one of them changes no file. The others then need not wait for
    each other, except that a host may have its own disk, which its first worker prepares alone.

    Args:
        hosts: A value for each worker, by rank, which is equal for those that share all disks.
        done: The workers that have run the stretch.
        has_settled: Whether one of them changed no file.

    Example:
        >>> next_ranks("aabb", done=[0], has_settled=False), next_ranks("aabb", done=[0], has_settled=True)
        ([1], [1, 2])
    """
    waiting = [rank for rank in range(len(hosts)) if rank not in done]
    if not has_settled:
        return waiting[:1]
    prepared = {hosts[rank] for rank in done}
    return [rank for rank in waiting if hosts[rank] in prepared or hosts.index(hosts[rank]) == rank]
