"""Whose word counts about the cluster: the argument's, TF_CONFIG's, or nobody's?"""

from __future__ import annotations

import functools
import socket
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from absl import logging

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.base.errors import ClusterSpecError
from tfdist_ext._src.cluster import environment as environment_lib
from tfdist_ext._src.cluster.addresses import is_loopback
from tfdist_ext._src.cluster.discovery import launchers, mpirun, slurm
from tfdist_ext._src.cluster.discovery.tf_config import from_tf_config
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.specification import ClusterSpecification

if TYPE_CHECKING:
    import tensorflow as tf


def resolve(
    cluster_resolver: Any = None, *, environ: Mapping[str, str] | None = None
) -> ClusterSpecification:
    """Finds the cluster: the argument, else TF_CONFIG, else the tasks of `mpirun` or `srun`, else one task.

    Under `mpirun` without TF_CONFIG, the first call waits for all ranks to make it, and sets TF_CONFIG.

    Args:
        cluster_resolver: A `tf.distribute.cluster_resolver.ClusterResolver`, a
            `ClusterSpecification`, or None.
        environ: Variables to read instead of the process's.

    Returns:
        The validated specification.

    Raises:
        ClusterSpecError: The selected source is invalid. An invalid TF_CONFIG is never skipped. Also if a
            launcher has started several copies of this process that would each train alone.
        TypeError: `cluster_resolver` is none of these.

    Example:
        >>> resolve(environ={}).world_size
        1
    """
    if isinstance(cluster_resolver, ClusterSpecification):
        return cluster_resolver
    if cluster_resolver is not None:
        return _from_tf_resolver(cluster_resolver)
    return from_environment(environ)[0] or ClusterSpecification()


def resolve_workers(cluster_resolver: Any, uses_mpi: bool, timeout_seconds: float) -> ClusterSpecification:
    """Like `resolve`, but the ranks of an MPI job never each train alone.

    Args:
        cluster_resolver: See `resolve`.
        uses_mpi: Whether to ask MPI for its ranks even if no known launcher has set its variables.
        timeout_seconds: How long to wait for the ranks.
    """
    launch = launchers.several_ranks()
    is_unknown = environment_lib.tf_config() is None and not slurm.is_several_tasks()
    asks_mpi = is_unknown and (
        launch is not None or (uses_mpi and not environment_lib.are_tasks_independent())
    )
    cluster = ClusterSpecification() if asks_mpi and cluster_resolver is None else resolve(cluster_resolver)
    # Without TF_CONFIG, TensorFlow's default resolver lists no tasks.
    if is_unknown and not cluster.members and not isinstance(cluster_resolver, ClusterSpecification):
        if launch is not None:
            return _join(launch, timeout_seconds, is_required=uses_mpi)
        if asks_mpi:
            cluster = mpirun.join(None, timeout_seconds)
        if not cluster.members:
            launchers.reject_separate_copies()
    if cluster.world_size > 1:
        operating_system.require_posix()
    mpirun.adapt_without_joining()
    _reject_lone_task(cluster, "`cluster_resolver`")
    return cluster


def launcher_of_copies(environ: Mapping[str, str] | None = None) -> str | None:
    """Returns the name of the launcher that has certainly started several copies of this process, if any."""
    launch = launchers.several_ranks(environ)
    if launch is not None and launch.min_size > 1:
        return launch.launcher.name
    return "srun" if slurm.is_several_tasks(environ) and not launchers.is_in_shell_of_srun(environ) else None


def _reject_lone_task(
    cluster: ClusterSpecification, source: str, environ: Mapping[str, str] | None = None
) -> None:
    if (
        len(cluster.members) <= 1
        and cluster.task.type != "evaluator"
        and (name := launcher_of_copies(environ))
    ):
        raise ClusterSpecError(
            f"{name} has started several tasks, but {source} specifies only one, so each would train a separate "
            f"model. Remove it to train one model. {launchers.IF_INTENDED}"
        )


def is_one_task(*, certainly: bool = False) -> bool:
    """Returns whether TF_CONFIG or a launcher makes this process one task of a job, without initializing MPI.

    Args:
        certainly: Whether to return False for the first rank of a launcher that does not state the number of ranks.
    """
    launch = launchers.several_ranks()
    is_rank = launch is not None and (launch.min_size > 1 or not certainly)
    return is_rank or environment_lib.tf_config() is not None or slurm.is_several_tasks()


def _join(
    launch: launchers.Launch, timeout_seconds: float | None = None, *, is_required: bool = False
) -> ClusterSpecification:
    """Joins the ranks. A process that may be the only one trains alone if it cannot; any further rank raises."""
    try:
        cluster, reason = mpirun.join(launch, timeout_seconds), "MPI reports only one."
    except (ImportError, ClusterSpecError) as error:
        if is_required or launch.min_size > 1:
            raise
        cluster, reason = ClusterSpecification(), str(error)
    if not cluster.members:
        _warn_once(
            f"This process trains alone, although {launch.launcher.name} may have started further ranks. {reason} "
            f"{launchers.IF_INTENDED}"
        )
    return cluster


@functools.cache
def _warn_once(message: str) -> None:
    logging.warning("%s", message)


def resolve_for_parameter_servers(cluster_resolver: Any) -> ClusterSpecification:
    """Like `resolve`, but a resolver without a task makes this process the coordinator, as in TensorFlow."""
    operating_system.require_posix()
    if cluster_resolver is None or isinstance(cluster_resolver, ClusterSpecification):
        return resolve(cluster_resolver)
    return _from_tf_resolver(cluster_resolver, may_coordinate=True)


@functools.cache
def _coordinator_address(is_local: bool) -> str:
    """Returns an address for a coordinator that its cluster does not list; all strategies of a process share it."""
    reserved = ReservedPorts(1)
    (port,) = reserved.ports
    reserved.release()
    return f"{'localhost' if is_local else socket.gethostname()}:{port}"


def from_environment(environ: Mapping[str, str] | None = None) -> tuple[ClusterSpecification | None, str]:
    """Finds the cluster that the environment describes, and what described it.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        The validated specification, and `"TF_CONFIG"`, `"MPI"` or `"Slurm"`; (None, "") if there is none.

    Raises:
        ClusterSpecError: It describes no usable cluster.
    """
    text, launch = environment_lib.tf_config(environ), launchers.several_ranks(environ)
    if environ is None and (text is not None or launch is None):
        mpirun.adapt_without_joining()
    if text is not None:
        cluster = from_tf_config(text)
        _reject_lone_task(cluster, environment_lib.TF_CONFIG, environ)
        return cluster, "MPI" if mpirun.job_of(cluster) else environment_lib.TF_CONFIG
    if launch is not None:
        cluster = _join(launch)
        return (cluster, "MPI") if cluster.members else (None, "")
    if slurm.is_several_tasks(environ):
        return slurm.from_slurm(environ=environ), "Slurm"
    launchers.reject_separate_copies(environ)
    return None, ""


def as_tf_resolver(
    cluster: ClusterSpecification, *, num_gpus: int = 0
) -> tf.distribute.cluster_resolver.ClusterResolver:
    """Converts a specification to a TensorFlow cluster resolver.

    Args:
        cluster: The specification.
        num_gpus: GPUs per worker. TensorFlow's strategies use only as many as the resolver reports.

    Returns:
        A `tf.distribute.cluster_resolver.SimpleClusterResolver`.
    """
    import tensorflow as tf

    return tf.distribute.cluster_resolver.SimpleClusterResolver(
        tf.train.ClusterSpec(cluster.jobs),
        task_type=cluster.task.type,
        task_id=cluster.task.index,
        environment=cluster.environment,
        num_accelerators={"GPU": num_gpus} if num_gpus else None,
        rpc_layer=cluster.rpc_layer or "grpc",
    )


def _from_tf_resolver(resolver: Any, may_coordinate: bool = False) -> ClusterSpecification:
    """Reads a ClusterResolver by its public methods, so that users' own kinds work too."""
    if not callable(getattr(resolver, "cluster_spec", None)):
        raise TypeError(
            "Argument `cluster_resolver` must be a tf.distribute.cluster_resolver.ClusterResolver or a "
            f"tfdist_ext.cluster.ClusterSpecification; received {resolver!r}. For a TF_CONFIG string, use "
            "tfdist_ext.cluster.from_tf_config."
        )
    from tfdist_ext._src.base import compat

    compat.let_slurm_have_no_gpus(resolver)
    # Asked first: some resolvers (Slurm's) know their task only afterwards.
    try:
        jobs = resolver.cluster_spec().as_dict()
    except (ArithmeticError, LookupError, OSError, RuntimeError, TypeError, ValueError) as error:
        raise ClusterSpecError(
            f"The {type(resolver).__name__} failed to list the cluster's tasks: {type(error).__name__}: {error}. "
            "Check the environment that it reads, or set TF_CONFIG instead."
        ) from None
    config: dict[str, Any] = {
        "cluster": jobs,
        "environment": getattr(resolver, "environment", "") or "",
        "rpc_layer": getattr(resolver, "rpc_layer", "") or "",
    }
    if may_coordinate and "ps" in jobs and (resolver.task_type or "chief") == "chief":
        config["task"] = {"type": "chief", "index": resolver.task_id or 0}
        if "chief" not in jobs:
            lists = [tasks.values() if isinstance(tasks, dict) else tasks for tasks in jobs.values()]
            jobs["chief"] = [_coordinator_address(all(is_loopback(one) for tasks in lists for one in tasks))]
    elif resolver.task_type:
        config["task"] = {"type": resolver.task_type, "index": resolver.task_id}
    elif len(jobs) == 1 and len(next(iter(jobs.values()))) == 1:
        config["task"] = {"type": next(iter(jobs))}
    elif jobs:
        raise ClusterSpecError(
            f"The {type(resolver).__name__} does not specify which task this process is. Pass it `task_type` "
            "and `task_id`."
        )
    try:
        return from_tf_config(config)
    except ClusterSpecError as error:
        raise ClusterSpecError(f"From the {type(resolver).__name__}: {error}") from None
