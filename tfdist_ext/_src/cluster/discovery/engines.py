"""Under what does this process run, and what does that want of it? Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping

from tfdist_ext._src.cluster import environment as environment_lib
from tfdist_ext._src.cluster.discovery import launchers
from tfdist_ext._src.cluster.discovery.slurm import is_several_tasks

# What each engine sets in every process that it starts.
_SIGNS = {"Kubernetes": "KUBERNETES_SERVICE_HOST", "Slurm": "SLURM_JOB_ID", "Ray": "RAY_RAYLET_PID"}


@dataclasses.dataclass(frozen=True)
class Engine:
    """What has started this process.

    Attributes:
        name: `"Kubernetes"`, `"Slurm"` or `"Ray"`.
        fact: What that means for training, in a sentence.
        problem: What is missing, with the fix; None if nothing is.
    """

    name: str
    fact: str
    problem: str | None = None


def engines(environ: Mapping[str, str] | None = None) -> list[Engine]:
    """Finds under what this process runs; Ray may run on Slurm or in a pod, so that there can be several.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        The engines; none for a process that somebody started by hand.

    Example:
        >>> [engine.name for engine in engines({"SLURM_JOB_ID": "7"})]
        ['Slurm']
    """
    return [_DESCRIBE[name](environ) for name in _running(environ)]


def _running(environ: Mapping[str, str] | None) -> Iterator[str]:
    return (name for name, sign in _SIGNS.items() if environment_lib.variable(sign, environ))


def _kubernetes(environ: Mapping[str, str] | None) -> Engine:
    if environment_lib.tf_config(environ):
        return Engine("Kubernetes", "Running in a Kubernetes pod; TF_CONFIG identifies the task.")
    return Engine(
        "Kubernetes",
        "Running in a Kubernetes pod without a cluster: TF_CONFIG is not set. `tfdist-ext manifest kubernetes` "
        "generates a job that sets it.",
    )


def _slurm(environ: Mapping[str, str] | None) -> Engine:
    job = environment_lib.variable("SLURM_JOB_ID", environ)
    if is_several_tasks(environ):
        count = environment_lib.variable("SLURM_STEP_NUM_TASKS", environ)
        return Engine("Slurm", f"This is one of {count} tasks that srun has started in Slurm's job {job}.")
    if launch := launchers.several_ranks(environ):
        return Engine(
            "Slurm", f"This is a rank that {launch.launcher.name} has started in Slurm's job {job}."
        )
    wanted = (environment_lib.variable("SLURM_NTASKS", environ) or "1").strip()
    outside = environment_lib.variable("SLURM_PROCID", environ) is None or not _is_step(environ)
    if wanted.isdecimal() and int(wanted) > 1 and outside and not environment_lib.tf_config(environ):
        return Engine(
            "Slurm",
            f"This process runs in Slurm's job {job}, and not as one of its tasks.",
            f"The job has {wanted} tasks, and this process would train alone. Start it with srun: srun python train.py "
            "(`tfdist-ext manifest slurm` prints a whole batch script).",
        )
    return Engine("Slurm", f"This process runs in Slurm's job {job}, alone.")


def _is_step(environ: Mapping[str, str] | None) -> bool:
    """False in a batch script, which has the number of a task too."""
    return environment_lib.variable("SLURM_STEP_NUM_TASKS", environ) is not None


def _ray(environ: Mapping[str, str] | None) -> Engine:
    if environment_lib.tf_config(environ):
        return Engine("Ray", "Running in a Ray process; TF_CONFIG identifies the task.")
    return Engine(
        "Ray",
        "Running in a Ray process without a cluster: TF_CONFIG is not set. `tfdist_ext.launch.ray.run` sets it for "
        "each task.",
    )


_DESCRIBE = {"Kubernetes": _kubernetes, "Slurm": _slurm, "Ray": _ray}
