"""Runtime settings, and the environment variables and CPUs that they give each worker."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery import mpirun
from tfdist_ext._src.cluster.host.cpus import INTER_OP, INTRA_OP, MIN_INTER_OP_THREADS, OPEN_MP
from tfdist_ext._src.tools.launch.tuning.host import Host, this_host

_ONEDNN = "TF_ENABLE_ONEDNN_OPTS"
# TensorFlow's threads allocate from 64 MiB heaps, which glibc unmaps once they are empty, unless the pad is as large.
_KEEP_MEMORY = {
    "MALLOC_MMAP_THRESHOLD_": str(2**30),
    "MALLOC_TRIM_THRESHOLD_": str(2**32),
    "MALLOC_TOP_PAD_": str(2**26),
    # Transparent huge pages, from glibc 2.35. Rows of large tables then miss the TLB less often.
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}
# For each setting, the variables with which a user takes it out of the hands of `tune` and of a settings file.
VARIABLES = {
    "onednn": (_ONEDNN,),
    "keep_memory": (*_KEEP_MEMORY, environment.KEEP_FREED_MEMORY),
    "intra_op_threads": (INTRA_OP,),
    "inter_op_threads": (INTER_OP,),
    "xla": (environment.XLA,),
    "bucket_bytes": (environment.BUCKET_BYTES,),
    "mpi": (mpirun.ALL_REDUCE,),
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """How the workers of one host run. The defaults are those of `tfdist-ext run --workers 1`.

    Attributes:
        num_workers: Worker processes, which divide the CPUs and GPUs.
        pin_cores: Whether each worker is restricted to its share of the CPUs.
        onednn: Whether TensorFlow uses oneDNN kernels; None leaves that to TensorFlow. Changes rounding.
        keep_memory: Whether glibc keeps all freed memory for reuse, in huge pages. Can raise peak memory.
        intra_op_threads: Threads within an operation; None for a worker's share of the CPUs.
        inter_op_threads: Operations that run at once, at least 2; None for a worker's share of the CPUs.
        xla: What `jit_compile="auto"` means under a synchronous strategy; None leaves that to Keras. Changes rounding.
        bucket_bytes: The size of a gradient bucket, unless the script sets `bytes_per_pack`; None for the default.
        mpi: Whether several workers are MPI ranks, as with `tfdist-ext run --mpi`.

    Raises:
        ValueError: A value has the wrong type or is too small.
    """

    num_workers: int = 1
    pin_cores: bool = False
    onednn: bool | None = None
    keep_memory: bool = False
    intra_op_threads: int | None = None
    inter_op_threads: int | None = None
    xla: bool | None = None
    bucket_bytes: int | None = None
    mpi: bool = False

    def __post_init__(self) -> None:
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            if value is None and field.default is None:
                continue
            if field.name in ("pin_cores", "onednn", "keep_memory", "xla", "mpi"):
                if type(value) is not bool:
                    raise ValueError(f"`{field.name}` must be true or false; received {value!r}")
            elif type(value) is not int or not 1 <= value < 2**31:
                raise ValueError(f"`{field.name}` must be a positive 32-bit integer; received {value!r}")

    @property
    def uses_mpi(self) -> bool:
        """Whether `mpi` is set and has an effect."""
        return self.mpi and self.num_workers > 1


@dataclasses.dataclass(frozen=True)
class WorkerRuntime:
    """How to start one worker.

    Attributes:
        variables: What to add to its environment.
        cpus: The CPUs to pin it to, or None.
    """

    variables: dict[str, str]
    cpus: tuple[int, ...] | None


def worker_runtime(
    settings: Settings, index: int, *, host: Host | None = None, inherited: Mapping[str, str] | None = None
) -> WorkerRuntime:
    """Returns the variables and CPUs of one worker.

    Args:
        settings: The settings.
        index: The worker's position on its host, below `settings.num_workers`.
        host: The CPUs to divide; by default those of this process. Workers that outnumber them are not pinned.
        inherited: The environment that the worker starts from, by default that of this process. What it sets is kept.

    Example:
        >>> settings, host = Settings(num_workers=2, pin_cores=True), Host(num_cpus=4, pinnable_cpus=(0, 1, 2, 3))
        >>> runtime = worker_runtime(settings, 1, host=host, inherited={"OMP_NUM_THREADS": "1"})
        >>> runtime.variables, runtime.cpus
        ({'TF_NUM_INTRAOP_THREADS': '2', 'TF_NUM_INTEROP_THREADS': '2'}, (2, 3))
    """
    if not 0 <= index < settings.num_workers:
        raise ValueError(f"Argument `index` must be from 0 to {settings.num_workers - 1}; received {index}.")
    host = host or this_host()
    inherited = environment.inherited() if inherited is None else inherited
    share = max(1, host.num_cpus // settings.num_workers)
    is_pinned = settings.pin_cores and settings.num_workers <= len(host.pinnable_cpus)
    variables = _variables(settings, share, set_by_user(inherited))
    return WorkerRuntime(
        {name: value for name, value in variables.items() if not inherited.get(name)},
        host.shares(settings.num_workers)[index] if is_pinned else None,
    )


def set_by_user(variables: Mapping[str, str]) -> set[str]:
    """Returns the names of the settings that an environment decides."""
    return {setting for setting, names in VARIABLES.items() if any(variables.get(name) for name in names)}


def _variables(settings: Settings, share: int, fixed: Collection[str]) -> dict[str, str]:
    variables = {
        INTRA_OP: str(settings.intra_op_threads or share),
        INTER_OP: str(max(MIN_INTER_OP_THREADS, settings.inter_op_threads or share)),
        OPEN_MP: str(settings.intra_op_threads or share),
    }
    if settings.onednn is not None:
        variables[_ONEDNN] = str(int(settings.onednn))
    if settings.keep_memory and "keep_memory" not in fixed:
        variables |= _KEEP_MEMORY
    if settings.xla is not None:
        variables[environment.XLA] = str(int(settings.xla))
    if settings.bucket_bytes is not None:
        variables[environment.BUCKET_BYTES] = str(settings.bucket_bytes)
    return variables
