"""What does somebody ask a scheduler for?"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping

from tfdist_ext._src.base.input_limits import MAX_CPUS
from tfdist_ext._src.tools.launch.jobs.plan import PROTECTION_NEEDS_PS, JobShape
from tfdist_ext._src.tools.launch.supervision.elastic_decisions import WorkerRange

# A name that Kubernetes takes for a service, with room for "-evaluator-" and a number.
_NAME = re.compile(r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?")
_MEMORY = re.compile(r"(\d+)(Mi|Gi)", re.ASCII)
MAX_REQUEUES = 20


@dataclasses.dataclass(frozen=True, kw_only=True)
class Request:
    """A training job, as a scheduler needs to know it.

    Attributes:
        shape: Its tasks. With parameter servers there is a chief, asked for or not.
        command: What every task runs.
        name: Small letters, digits and dashes.
        cpus: CPUs of each task.
        memory: Memory of each task, for instance `"8Gi"`; None for what the cluster gives.
        gpus: GPUs of each task that trains.
        max_restarts: Restarts after a failure: per task in Kubernetes Jobs, otherwise of the whole job.
        grace_seconds: Time to save in after SIGTERM.
        max_requeues: How often a Slurm job is requeued after SIGTERM.
        heterogeneous: Whether Slurm allocates the tasks without GPUs separately from those with GPUs.
        mpi: Slurm's MPI plugin if the steps communicate through MPI, or None.
        trusted_network: Whether TensorFlow's unauthenticated collectives may run between hosts.
        protect_traffic: Whether parameter server traffic is authenticated and encrypted.
        elastic: The number of workers that may train, or None for a job of fixed size.
        variables: Runtime settings for every task, as environment variables.

    Raises:
        ValueError: Something of it cannot be.
    """

    shape: JobShape
    command: tuple[str, ...]
    name: str = "train"
    cpus: int = 1
    memory: str | None = None
    gpus: int = 0
    max_restarts: int = 3
    grace_seconds: int = 120
    max_requeues: int = MAX_REQUEUES
    heterogeneous: bool = False
    mpi: str | None = None
    trusted_network: bool = False
    protect_traffic: bool = False
    elastic: WorkerRange | None = None
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.shape.num_ps and not self.shape.chief:
            object.__setattr__(self, "shape", dataclasses.replace(self.shape, chief=True))
        if not self.command:
            raise ValueError("there is no command. Write it after `--`, for instance: -- python train.py")
        if self.elastic is not None and self.shape.chief and not self.shape.num_ps:
            raise ValueError(
                "--elastic cannot be combined with --chief, because any worker may lead; remove --chief"
            )
        if self.protect_traffic and not self.shape.num_ps:
            raise ValueError(PROTECTION_NEEDS_PS)
        if self.heterogeneous and not (self.gpus and self.shape.num_ps):
            raise ValueError(
                "--heterogeneous separates servers from GPU workers; add --ps and --gpus, or remove it"
            )
        if self.mpi is not None and (self.shape.num_ps or self.shape.evaluator):
            raise ValueError("--mpi requires that all tasks train synchronously; remove --ps and --evaluator")
        if self.mpi is not None and not re.fullmatch(r"\w+", self.mpi, re.ASCII):
            raise ValueError(
                f"--mpi {self.mpi!r} must be a plugin that `srun --mpi=list` shows, such as pmix"
            )
        if not _NAME.fullmatch(self.name):
            raise ValueError(f"--name {self.name!r} must be lowercase letters, digits and dashes, 40 at most")
        if self.memory is not None and not _MEMORY.fullmatch(self.memory):
            raise ValueError(f"--memory {self.memory!r} must be a whole number of Mi or Gi, for instance 8Gi")
        if self.max_requeues < 0:
            raise ValueError("--max-requeues must be at least 0")
        if self.cpus > MAX_CPUS:
            raise ValueError(f"--cpus must be at most {MAX_CPUS}; received {self.cpus}")
        if self.cpus < 1 or min(self.gpus, self.max_restarts, self.grace_seconds) < 0:
            raise ValueError(
                "--cpus must be at least 1; --gpus, --max-restarts and --grace-seconds at least 0"
            )

    @property
    def counts(self) -> dict[str, int]:
        """How many tasks each job has, in the order of ranks, the evaluator last; those that there are."""
        counts = {
            "chief": int(self.shape.chief), "worker": self.shape.num_workers, "ps": self.shape.num_ps,
            "evaluator": int(self.shape.evaluator),
        }  # fmt: skip
        return {job: count for job, count in counts.items() if count}

    @property
    def memory_megabytes(self) -> int | None:
        """Memory of each task in MiB."""
        found = _MEMORY.fullmatch(self.memory or "")
        return int(found[1]) * (1024 if found[2] == "Gi" else 1) if found else None

    def gpus_of(self, job: str) -> int:
        """Returns how many GPUs each task of a job gets: those that only serve, or lead, need none."""
        return self.gpus if self.shape.uses_gpus(job) else 0
