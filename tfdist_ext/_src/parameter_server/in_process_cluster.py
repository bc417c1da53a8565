"""Starts a parameter server cluster inside this process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tfdist_ext._src.cluster.servers.in_process import resolver_of

if TYPE_CHECKING:
    import tensorflow as tf


def in_process(
    num_workers: int = 2,
    num_ps: int = 1,
    *,
    worker_threads: int | None = None,
    ps_threads: int | None = None,
) -> tf.distribute.cluster_resolver.ClusterResolver:
    """Starts the servers of a cluster inside this process, or finds those started before.

    Runs on: chief, which is the calling process. The servers listen until the process ends.

    Existing models, lookup tables and datasets stay usable. Later calls may ask for other numbers of tasks; all such
    clusters share their servers, and their models can be used in any order.

    Args:
        num_workers: Number of workers, at least 1.
        num_ps: Number of ps, at least 1.
        worker_threads: Inter-op threads. TensorFlow creates them once for all servers of a process, so that the
            larger of this and `ps_threads` counts for all. At least one for each server: workers that wait for
            a ps hold a thread, and with fewer the job hangs. None takes one for each core, and at least enough
            for every policy: two for each worker, one for each ps, and two more, with room for 64 workers and 8 ps.
        ps_threads: As `worker_threads`.

    Returns:
        A resolver for `ParameterServerStrategy`. Its cluster has `chief`, `worker` and `ps` on free
        ports of 127.0.0.1, and this process is the chief.

    Raises:
        ValueError: An argument is too small.
        RuntimeError: The first call created too few threads for this one.

    Example:
        >>> import tfdist_ext
        >>> resolver = tfdist_ext.cluster.in_process(2, 1)  # doctest: +SKIP
        >>> sorted(resolver.cluster_spec().as_dict())  # doctest: +SKIP
        ['chief', 'ps', 'worker']
    """
    from tfdist_ext._src.parameter_server import scheduling

    scheduling.register()
    return resolver_of(num_workers, num_ps, worker_threads, ps_threads)
