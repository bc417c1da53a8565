"""Runs the workers and parameter servers of small clusters inside this process, which is their chief.

They share its memory and its interpreter, which suits notebooks and tests, but is not fast. TensorFlow cannot stop a
server, so all clusters take their tasks from one pool that only grows.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host.cpus import num_cpus
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.servers.server import start_server
from tfdist_ext._src.cluster.specification import ClusterSpecification

if TYPE_CHECKING:
    import tensorflow as tf

_HOST = "127.0.0.1"
# TensorFlow creates the threads of all servers with the first one, so they must suffice for later clusters.
_ROOM_FOR_WORKERS, _ROOM_FOR_PS = 64, 8


@dataclasses.dataclass
class _Pool:
    num_threads: int = 0
    addresses: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    # TensorFlow stops a server that nobody holds.
    servers: dict[tuple[str, int], Any] = dataclasses.field(default_factory=dict)
    # By the numbers of workers and ps.
    resolvers: dict[tuple[int, int], Any] = dataclasses.field(default_factory=dict)


_lock = threading.Lock()
_pool = _Pool()


def resolver_of(
    num_workers: int, num_ps: int, worker_threads: int | None, ps_threads: int | None
) -> tf.distribute.cluster_resolver.ClusterResolver:
    """Starts the servers that a cluster still lacks. See `tfdist_ext.cluster.in_process`."""
    _check_at_least(1, num_workers=num_workers, num_ps=num_ps)
    asked = {"worker_threads": worker_threads, "ps_threads": ps_threads}
    given = {name: value for name, value in asked.items() if value is not None}
    _check_at_least(num_workers + num_ps, **given)
    needed = max(given.values(), default=_enough_threads(num_workers, num_ps))
    with _lock:
        if not _pool.servers:
            room = 0 if given else max(num_cpus(), _enough_threads(_ROOM_FOR_WORKERS, _ROOM_FOR_PS))
            _pool.num_threads = max(needed, room)
        if needed > _pool.num_threads:
            raise RuntimeError(
                f"A cluster of {num_workers} worker(s) and {num_ps} ps needs {needed} threads, but TensorFlow cannot "
                f"add to the {_pool.num_threads} of this process's first cluster. Use fewer tasks, or restart the "
                "process (in a notebook, the kernel) and create the largest cluster first."
            )
        if (num_workers, num_ps) not in _pool.resolvers:
            _pool.resolvers[num_workers, num_ps] = _start(num_workers, num_ps)
        return _pool.resolvers[num_workers, num_ps]


def _enough_threads(num_workers: int, num_ps: int) -> int:
    # A call holds a thread while other threads run its operations. A worker can compute and send at the same time.
    return 2 * num_workers + num_ps + 2


def is_short_of_threads() -> bool:
    """Returns whether this process has a cluster with too few threads for all its tasks to wait at once."""
    return any(_pool.num_threads < _enough_threads(*shape) for shape in list(_pool.resolvers))


def max_tasks() -> int:
    """Returns a bound on the number of tasks of any later cluster, each of which needs a thread."""
    return _pool.num_threads


def runs_in_this_process(specification: ClusterSpecification) -> bool:
    """Returns whether `in_process` has started a cluster here."""
    return any(
        resolver.cluster_spec().as_dict()
        == {job: list(tasks.values()) for job, tasks in specification.jobs.items()}
        for resolver in list(_pool.resolvers.values())
    )


@contextlib.contextmanager
def quiet_servers() -> Iterator[None]:
    """Hides the native logs in which healthy servers report aborted calls, unless the user has set a log level."""
    from tfdist_ext._src.base import compat

    with contextlib.ExitStack() as stack:
        if environment.variable(environment.NATIVE_LOG_LEVEL) is None:
            stack.enter_context(compat.logging_native_errors_only())
        yield


def free_addresses(count: int) -> list[str]:
    """Returns loopback addresses on which nothing listens, and which no task has."""
    taken = {address for addresses in _pool.addresses.values() for address in addresses}
    reserved = ReservedPorts(count + len(taken) - len(_pool.servers))
    reserved.release()
    return [address for port in reserved.ports if (address := f"{_HOST}:{port}") not in taken][:count]


@quiet_servers()
def serve(cluster: tf.train.ClusterSpec, job: str, index: int) -> None:
    """Starts the server of a task unless it runs."""
    if (job, index) not in _pool.servers:
        _pool.servers[job, index] = start_server(cluster, job, index, "grpc", _pool.num_threads)


def _start(num_workers: int, num_ps: int) -> tf.distribute.cluster_resolver.ClusterResolver:
    import tensorflow as tf

    counts = {"chief": 1, "worker": num_workers, "ps": num_ps}
    for job, count in counts.items():
        addresses = _pool.addresses.setdefault(job, [])
        if count > len(addresses):
            addresses += free_addresses(count - len(addresses))
    cluster = tf.train.ClusterSpec({job: _pool.addresses[job][:count] for job, count in counts.items()})
    # The port of the chief stays free until a strategy connects.
    for job in ("worker", "ps"):
        for index in range(counts[job]):
            serve(cluster, job, index)
    return tf.distribute.cluster_resolver.SimpleClusterResolver(
        cluster, task_type="chief", task_id=0, rpc_layer="grpc"
    )


def _check_at_least(least: int, **arguments: int) -> None:
    for name, value in arguments.items():
        if not isinstance(value, int) or isinstance(value, bool) or value < least:
            raise ValueError(f"Argument `{name}` must be an integer of at least {least}; received {value!r}.")
