"""Which cluster is this process connected to?

One, for good: connecting again makes the variables of other strategies unusable.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from absl import logging

from tfdist_ext import compat
from tfdist_ext.cluster import (
    ClusterSpecification,
    environment,
    idle_gpus,
    listeners,
    protection,
    server,
    tunnel,
)
from tfdist_ext.cluster.in_process import runs_in_this_process
from tfdist_ext.cluster.task_versions import check_task_versions


@dataclasses.dataclass(frozen=True)
class Connection:
    """A cluster that this process is connected to.

    Attributes:
        specification: The cluster.
        server_def: TensorFlow's description of it, for connecting to a task again.
    """

    specification: ClusterSpecification
    server_def: Any


_connection: Connection | None = None
_versions_are_checked = False
_own_gpus: dict[str, Any] = {}
_idle_gpus: str | None = None


def require_one_cluster(specification: ClusterSpecification) -> None:
    """Refuses a second cluster.

    Raises:
        RuntimeError: This process is connected to another one.
    """
    if _connection is not None and _connection.specification != specification:
        raise RuntimeError(
            "This process is connected to another cluster already; connecting to a second one would make its "
            "variables unusable. Use one cluster per process."
        )
    if _connection is None and compat.is_context_initialized():
        logging.warning(
            "TensorFlow operations ran before the ParameterServerStrategy was created. Connecting to the cluster "
            "makes existing tensors and variables unusable (not datasets); create the strategy first."
        )


def protect(
    specification: ClusterSpecification, secret: str | None, timeout_seconds: float, outage_seconds: float
) -> None:
    """Starts the chief's TLS proxy if there is a `secret`, and checks that all tasks made the same choice.

    Raises:
        RuntimeError: This process is already connected without protection.
    """
    if runs_in_this_process(specification):
        return
    if _connection is None:
        tasks = [task for task, _ in specification.members if task.type in ("ps", "worker")]
        protection.start(specification, secret, tasks, timeout_seconds, outage_seconds)
    elif secret is not None and tunnel.current is None:
        raise RuntimeError(
            "This process is already connected to its cluster without protection. Pass `protect_traffic=True` to "
            "the first ParameterServerStrategy of every task."
        )


def check_tasks(specification: ClusterSpecification) -> str | None:
    """Checks once per process that all tasks of the connected cluster run the same version, and use their GPUs.

    Returns:
        The warning about idle GPUs, if any, which the first call has logged.

    Raises:
        ConfigurationMismatchError: A task runs another version.
    """
    global _versions_are_checked, _idle_gpus
    if not _versions_are_checked:
        usage: dict[str, Any] = {}
        if not runs_in_this_process(specification):
            tasks = [task for task, _ in specification.members if task.type in ("ps", "worker")]
            identities = check_task_versions(specification.task, tasks)
            usage = {str(task): found["gpus"] for task, found in identities.items() if "gpus" in found}
        _versions_are_checked = True
        _idle_gpus = idle_gpus.describe_idle({**usage, str(specification.task): _own_gpus})
        if _idle_gpus:
            logging.warning("%s", _idle_gpus)
    return _idle_gpus


def connect(specification: ClusterSpecification, cluster_spec, chief: str, protocol: str) -> Connection:
    """Connects this process, the chief, to its workers and parameter servers, if it is not connected yet.

    Args:
        specification: The cluster.
        cluster_spec: The same as a `tf.train.ClusterSpec`.
        chief: Name of the job of this process.
        protocol: For instance "grpc".
    """
    global _connection
    # TensorFlow's own settings for this strategy: calls block their thread, one at a time for each worker.
    environment.set_variable("TF_ENABLE_EAGER_CLIENT_STREAMING_ENQUEUE", "False")
    environment.set_variable("TF_PS_DISABLE_ASYNC_EXECUTOR_GLOBALLY", "True")
    if _connection is None:
        # The ps see each other as well, because an apply waits for what all of them have received.
        # A task sees no GPU of another, which would receive the steps of a worker that has none.
        ps, worker, leader = (f"/job:{job}/device:CPU:*" for job in ("ps", "worker", chief))
        visible = {"worker": [ps, leader], "ps": [ps, worker, leader]}
        _own_gpus.update(
            idle_gpus.keep_needed_gpu(specification, computes=runs_in_this_process(specification))
        )
        if not environment.forbids_memory_growth():
            # If TensorFlow keeps its GPUs, the chief would take the memory that the workers of its host need.
            environment.set_variable(environment.GPU_GROWTH, "true")
        own = [cluster_spec.task_address(chief, 0)]
        with listeners.starting(server.addresses_of(cluster_spec), own) as port:
            compat.connect_to_cluster(cluster_spec, protocol, visible, port)
        if tunnel.current is not None:
            compat.reach_workers_through(tunnel.current.url)
        _connection = Connection(specification, compat.whole_server_def())
    return _connection
