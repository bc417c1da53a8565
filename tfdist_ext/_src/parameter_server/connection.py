"""Which cluster is this process connected to?

One, for good: connecting again makes the variables of other strategies unusable. The clusters of `in_process` share
their servers, so they count as one that grows.
"""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.cluster.host import idle_gpus
from tfdist_ext._src.cluster.security import listeners, protection, tunnel
from tfdist_ext._src.cluster.servers import job_check, server
from tfdist_ext._src.cluster.servers.in_process import (
    free_addresses,
    max_tasks,
    quiet_servers,
    runs_in_this_process,
    serve,
)
from tfdist_ext._src.cluster.servers.task_versions import check_task_versions
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.parameter_server.data import worker_files
from tfdist_ext._src.parameter_server.engine.first_calls import ON_FIRST_PS
from tfdist_ext._src.parameter_server.engine.interrupts import interrupts_afterwards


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
    if runs_in_this_process(specification) and (
        compat.can_keep_local_job()
        if _connection is None
        else runs_in_this_process(_connection.specification)
    ):
        return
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
    """Starts the chief's TLS proxy if there is a `secret`, and checks that all tasks belong to this job.

    Raises:
        AuthenticationError: A task has another cluster secret.
        RuntimeError: This process is already connected without protection.
    """
    if runs_in_this_process(specification):
        return
    if _connection is None:
        tasks = [task for task, _ in specification.members if task.type in ("ps", "worker")]
        protection.start(specification, secret, tasks, timeout_seconds, outage_seconds)
        if secret is None:
            job_check.check_all_tasks(specification, timeout_seconds)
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
    worker_files.register(preflight.context())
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
    if _connection is not None:
        if runs_in_this_process(specification):
            _add_tasks(_connection.server_def, cluster_spec)
        return _connection
    if not environment.forbids_memory_growth():
        # If TensorFlow keeps its GPUs, the chief would take the memory that the workers of its host need.
        environment.set_variable(environment.GPU_GROWTH, "true")
    with interrupts_afterwards() if runs_in_this_process(specification) else contextlib.nullcontext():
        if runs_in_this_process(specification) and compat.can_keep_local_job():
            _connect_as_local_job(cluster_spec, chief)
            _own_gpus.update(idle_gpus.keep_needed_gpu(specification, computes=True))
        else:
            _own_gpus.update(idle_gpus.keep_needed_gpu(specification, runs_in_this_process(specification)))
            own = [cluster_spec.task_address(chief, 0)]
            with listeners.starting(server.addresses_of(cluster_spec), own) as port:
                compat.connect_to_cluster(cluster_spec, protocol, _visible_devices(chief), port)
        if tunnel.current is not None:
            compat.reach_workers_through(tunnel.current.url)
        _connection = Connection(specification, compat.whole_server_def())
    return _connection


def _visible_devices(*chief_jobs: str) -> dict[str, list[str]]:
    # The ps see each other as well, because an apply waits for what all of them have received.
    # A task sees no GPU of another, which would receive the steps of a worker that has none.
    ps, worker, *leader = (f"/job:{job}/device:CPU:*" for job in ("ps", "worker", *chief_jobs))
    return {"worker": [ps, *leader], "ps": [ps, worker, *leader]}


@quiet_servers()
def _connect_as_local_job(cluster_spec: tf.train.ClusterSpec, chief: str) -> None:
    """Connects to the servers of this process. One more server keeps `/job:chief` a valid device."""
    serve(cluster_spec, chief, 0)
    own = free_addresses(1)
    whole = tf.train.ClusterSpec({**cluster_spec.as_dict(), compat.LOCAL_JOB: own})
    with listeners.starting(server.addresses_of(whole), own):
        compat.connect_as_local_job(whole, _visible_devices(chief, compat.LOCAL_JOB), max_tasks())


@quiet_servers()
def _add_tasks(server_def: Any, cluster_spec: tf.train.ClusterSpec) -> None:
    """Connects to the tasks that `server_def` lacks, and adds them to it. Existing variables stay valid."""
    known = tf.train.ClusterSpec(server_def.cluster).as_dict()
    larger = {job: tasks for job, tasks in cluster_spec.as_dict().items() if len(tasks) > len(known[job])}
    if larger:
        with interrupts_afterwards(), ON_FIRST_PS.forgetting():
            server_def.cluster.CopyFrom(tf.train.ClusterSpec({**known, **larger}).as_cluster_def())
            compat.update_cluster(server_def, {})
