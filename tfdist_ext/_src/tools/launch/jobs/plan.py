"""Which tasks does a job have, and what environment does each one get? Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

from tfdist_ext._src.base.input_limits import MAX_TASKS, MAX_TASKS_PER_HOST
from tfdist_ext._src.cluster import environment as environment_lib
from tfdist_ext._src.cluster.discovery.tf_config import to_tf_config
from tfdist_ext._src.cluster.host import cpus, gpus
from tfdist_ext._src.cluster.specification import ClusterSpecification, Task

HOST = "127.0.0.1"
PROTECTION_NEEDS_PS = "--protect-traffic applies only to parameter server jobs; add --ps, or remove the flag"
SETTINGS_EXCLUDE_PS = "--settings applies only to synchronous jobs; remove it, or remove --ps"
INTRA_OP, OPEN_MP = cpus.INTRA_OP, cpus.OPEN_MP


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobShape:
    """How many tasks of each type a job has.

    Attributes:
        num_workers: Tasks of type `worker`.
        chief: Whether there is a `chief`.
        num_ps: Tasks of type `ps`.
        evaluator: Whether there is an `evaluator`.
    """

    num_workers: int = 2
    chief: bool = False
    num_ps: int = 0
    evaluator: bool = False

    def __post_init__(self):
        if min(self.num_workers, self.num_ps) < 0:
            raise ValueError(
                f"Arguments `num_workers` and `num_ps` must not be negative; received {self.num_workers} and "
                f"{self.num_ps}."
            )
        if self.num_workers + self.chief == 0:
            raise ValueError("A job needs at least one worker or a chief.")
        if self.num_tasks > MAX_TASKS:
            raise ValueError(
                f"The job has {self.num_tasks} tasks, and the limit is {MAX_TASKS}. Use fewer workers or servers."
            )

    @property
    def num_tasks(self) -> int:
        """The number of tasks of all types."""
        return self.num_workers + self.chief + self.num_ps + self.evaluator

    @property
    def num_trainers(self) -> int:
        """The number of tasks that train: the workers, and a chief unless it coordinates parameter servers."""
        return self.num_workers + (self.chief and not self.num_ps)

    def uses_gpus(self, job: str) -> bool:
        """Returns False for parameter servers and their chief."""
        return not (job == "ps" or (job == "chief" and self.num_ps))

    def with_trainers(self, num_trainers: int) -> JobShape:
        """Returns the shape with as many workers as make `num_trainers` tasks train."""
        return dataclasses.replace(self, num_workers=self.num_workers + num_trainers - self.num_trainers)

    def tasks(self) -> list[Task]:
        """Lists the tasks in the order in which they are started.

        Returns:
            The ps first, because everyone connects to them, and the evaluator last.
        """
        counts = {
            "ps": self.num_ps,
            "chief": int(self.chief),
            "worker": self.num_workers,
            "evaluator": int(self.evaluator),
        }
        return [Task(job, index) for job, count in counts.items() for index in range(count)]


def check_tasks_of_host(num_tasks: int, host: str = "this host") -> None:
    """Raises `ValueError` if one host would run too many tasks."""
    if num_tasks > MAX_TASKS_PER_HOST:
        raise ValueError(
            f"The job has {num_tasks} tasks on {host}, and the limit is {MAX_TASKS_PER_HOST} per host. Use fewer "
            "workers or servers."
        )


def job_shape(
    num_workers: int | None, *, chief: bool, num_ps: int, evaluator: bool, max_workers: int | None = None
) -> JobShape:
    """Returns the shape for a launcher's arguments.

    Args:
        num_workers: The requested workers; None for the default.
        chief: Whether there is a chief.
        num_ps: The number of parameter servers.
        evaluator: Whether there is an evaluator.
        max_workers: The upper bound of an elastic job, which has at least this many tasks that train.

    Example:
        >>> [job_shape(n, chief=False, num_ps=0, evaluator=False, max_workers=4).num_workers for n in (None, 3, 5)]
        [4, 4, 5]
    """
    if num_workers is None:
        num_workers = 2 if max_workers is None else int(not chief)
    shape = JobShape(num_workers=num_workers, chief=chief, num_ps=num_ps, evaluator=evaluator)
    return shape.with_trainers(max(shape.num_trainers, max_workers or 0))


def tasks_with_address(shape: JobShape) -> list[Task]:
    """Lists the tasks that need a port.

    Args:
        shape: The job.

    Returns:
        All tasks but the evaluator, to which nobody connects and which is not in the cluster.
    """
    return [task for task in shape.tasks() if task.type != "evaluator"]


def plan_environments(
    shape: JobShape,
    ports: Sequence[int],
    *,
    hosts: Sequence[str] | None = None,
    num_threads: int,
    inherited: Mapping[str, str],
    secret: str | None = None,
    restart_count: int = 0,
    force: bool = False,
) -> dict[Task, dict[str, str]]:
    """Gives every task its environment.

    Args:
        shape: The job.
        ports: A free port for each of `tasks_with_address(shape)`.
        hosts: Where each of them is; by default all are on this machine.
        num_threads: CPU threads to divide among the tasks.
        inherited: The environment to start from. Thread counts that are set in it are the user's and stay,
            except that no task gets fewer than 2 inter-op threads.
        secret: Cluster secret that all tasks share; None leaves them what they inherit.
        restart_count: How often the whole group was started before.
        force: Whether `num_threads` was asked for and beats the environment.

    Returns:
        For each task, in the order of starting, all its variables.
    """
    shares = host_variables(
        shape,
        shape.tasks(),
        num_threads=num_threads,
        inherited=inherited,
        force=force,
        divides_gpus=hosts is None,
    )
    of_cluster = cluster_variables(shape, ports, hosts or [HOST] * len(ports), secret, restart_count)
    return {task: {**shares[task], **own} for task, own in of_cluster.items()}


def cluster_variables(
    shape: JobShape, ports: Sequence[int], hosts: Sequence[str], secret: str | None, restart_count: int
) -> dict[Task, dict[str, str]]:
    """Returns the variables through which each task finds the others; see `plan_environments`."""
    jobs: dict[str, list[str]] = {}
    for task, port, host in zip(tasks_with_address(shape), ports, hosts, strict=True):
        jobs.setdefault(task.type, []).append(f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
    # Unbuffered, so that lines appear when they are written and none is lost in a crash.
    shared = {environment_lib.RESTART_COUNT: str(restart_count), "PYTHONUNBUFFERED": "1"}
    if secret is not None:
        # By environment, which only the same user can read; a command line can be read by everybody.
        shared[environment_lib.CLUSTER_SECRET] = secret
    return {
        task: {
            environment_lib.TF_CONFIG: to_tf_config(ClusterSpecification.from_jobs(jobs, task=task)),
            **shared,
        }
        for task in shape.tasks()
    }


def host_variables(
    shape: JobShape,
    tasks: Sequence[Task],
    *,
    num_threads: int,
    inherited: Mapping[str, str],
    force: bool = False,
    divides_gpus: bool = True,
) -> dict[Task, dict[str, str]]:
    """Returns `inherited` with each task's share of one host's CPUs and GPUs; see `plan_environments`."""
    threads = cpus.thread_variables(max(1, num_threads // len(tasks)), {} if force else inherited)
    with_gpus = [task for task in tasks if task.type in ("worker", "evaluator" if shape.num_ps else "chief")]
    environments = {task: {**inherited, **threads} for task in tasks}
    for task, own in environments.items() if divides_gpus else ():
        if task in with_gpus:
            own.update(gpus.share_variable(with_gpus.index(task), len(with_gpus), inherited))
        elif not shape.uses_gpus(task.type) and inherited.get(gpus.VISIBLE_DEVICES) != "":
            own[gpus.VISIBLE_DEVICES] = "-1"
    return environments
