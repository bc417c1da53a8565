"""What does the environment say?

The only file of the package that touches environment variables. Arguments beat every one of them.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping

TF_CONFIG = "TF_CONFIG"
KERAS_BACKEND = "KERAS_BACKEND"
CLUSTER_SECRET = "TFDIST_EXT_CLUSTER_SECRET"
# Characters; fewer can be found by trying.
MIN_SECRET_LENGTH = 16
TRUSTED_NETWORK = "TFDIST_EXT_TRUSTED_NETWORK"
PROTECT_TRAFFIC = "TFDIST_EXT_PROTECT_TRAFFIC"
RESTART_COUNT = "TFDIST_RESTART_COUNT"
# Who sets them: Google Kubernetes Engine, the user (TensorFlow reads it too), the older Colab.
TPU_NAMES = ("KUBE_GOOGLE_CLOUD_TPU_ENDPOINTS", "TPU_NAME", "COLAB_TPU_ADDR")
# TensorFlow's: "0" keeps it from loading libtpu, the driver of this host's chips. The second loads it as a plugin.
TPU_LOAD_LIBRARY = "TPU_LOAD_LIBRARY"
PLUGIN_LIBRARY = "TF_PLUGGABLE_DEVICE_LIBRARY_PATH"
# libtpu's: the hosts of this host's TPU, separated by commas.
TPU_HOSTS = "TPU_WORKER_HOSTNAMES"
# Bytes, a whole number: a further ps gets variables only once those before it hold so many each.
FULL_PS = "TFDIST_EXT_FULL_PS_BYTES"
# Folder in which a run is written down; `tfdist-ext run --report` sets it.
REPORT = "TFDIST_EXT_REPORT"
DIAGNOSTICS = "TFDIST_EXT_DIAGNOSTICS"
STEP_CHECK = "TFDIST_EXT_STEP_CHECK"
GPU_GROWTH = "TF_FORCE_GPU_ALLOW_GROWTH"
NATIVE_LOG_LEVEL = "TF_CPP_MIN_LOG_LEVEL"
# Set by a launcher that shows the output of the leader only.
FOLLOWS_LEADER = "TFDIST_EXT_FOLLOWS_LEADER"
# "record:DESCRIPTOR" or "replay:DESCRIPTOR": the file through which such a launcher's tasks share standard input.
INPUT_RECORD = "TFDIST_EXT_INPUT_RECORD"
# Folder of this machine for checkpoints that are not in their store yet.
SPILL = "TFDIST_EXT_SPILL"
# Seconds that tasks wait for each other at the start, where the program does not say.
START_TIMEOUT = "TFDIST_EXT_START_TIMEOUT_SECONDS"
# How long those of parameter servers do, where nobody says: they are many, and come one after the other.
PATIENCE_SECONDS = 600.0
# Seconds for which the chief or a parameter server may not respond, because it is frozen or unreachable.
UNRESPONSIVE_TIMEOUT = "TFDIST_EXT_UNRESPONSIVE_TIMEOUT_SECONDS"
# Seconds for which a job waits for a task that is frozen or unreachable.
PEER_TIMEOUT = "TFDIST_EXT_PEER_TIMEOUT_SECONDS"
DEFAULT_PEER_TIMEOUT_SECONDS = 5.0
# For synchronous jobs that are not elastic: a restart costs more than waiting out a short outage.
DEFAULT_PEER_TIMEOUT_BETWEEN_HOSTS_SECONDS = 60.0
# Which of the tasks that Slurm starts do what, in the order of their numbers: "chief=1,worker=4,ps=2".
SLURM_JOBS = "TFDIST_EXT_SLURM_JOBS"
# "MIN:MAX" workers of an elastic job, and the file in which a task reports its recovery mode. Launchers set both.
ELASTIC = "TFDIST_EXT_ELASTIC"
ELASTIC_MODE_FILE = "TFDIST_EXT_ELASTIC_MODE_FILE"
# Set by a launcher that can replace one worker of a fixed job: "1", or what the replaced worker had announced.
REPLACEMENT = "TFDIST_EXT_REPLACEMENT"
# Set by manifests whose scheduler restarts single tasks: whether workers wait for each other at exit, and how many
# restarts of this task have not been counted.
END_TOGETHER = "TFDIST_EXT_END_TOGETHER"
FREE_RESTARTS = "TFDIST_EXT_FREE_RESTARTS"
# The file through which a task answers the liveness probe of a Kubernetes manifest.
LIVENESS_FILE = "TFDIST_EXT_LIVENESS_FILE"
# "1" makes each process that mpirun, srun or another launcher starts train its own model.
INDEPENDENT_TASKS = "TFDIST_EXT_INDEPENDENT_TASKS"
# Where a worker of `tfdist-ext run --mpi` receives its rank; empty once it has.
MPI_SOCKET = "TFDIST_EXT_MPI_SOCKET"
# "1" starts the tasks of `tfdist-ext train` as forks, and "0" as new interpreters. The default is "1" if they restart.
FORK_TASKS = "TFDIST_EXT_FORK_TASKS"
# "0" leaves glibc's allocator as it is.
KEEP_FREED_MEMORY = "TFDIST_EXT_KEEP_FREED_MEMORY"
# Defaults for `jit_compile` and `bytes_per_pack`. Launchers set them from a settings file.
XLA = "TFDIST_EXT_XLA"
BUCKET_BYTES = "TFDIST_EXT_BUCKET_BYTES"
KERNELS = "TFDIST_EXT_KERNELS"


def tf_config(environ: Mapping[str, str] | None = None) -> str | None:
    """Reads TF_CONFIG.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        The text, or None if it is unset or blank.
    """
    text = variable(TF_CONFIG, environ)
    return text if text and text.strip() else None


def cluster_secret(environ: Mapping[str, str] | None = None) -> str | None:
    """Reads the secret that all tasks of a cluster share, TFDIST_EXT_CLUSTER_SECRET.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        The secret, or None if it is unset or empty.
    """
    return variable(CLUSTER_SECRET, environ) or None


def trusts_network(environ: Mapping[str, str] | None = None) -> bool:
    """Returns whether TFDIST_EXT_TRUSTED_NETWORK allows unauthenticated traffic between hosts.

    Raises:
        ValueError: The value is not 1, true, 0, false or empty.
    """
    return _is_on(TRUSTED_NETWORK, environ)


def are_tasks_independent(environ: Mapping[str, str] | None = None) -> bool:
    """Returns whether TFDIST_EXT_INDEPENDENT_TASKS declares that a launcher's processes form no cluster.

    Raises:
        ValueError: The value is not 1, true, 0, false or empty.
    """
    return _is_on(INDEPENDENT_TASKS, environ)


def protects_traffic(environ: Mapping[str, str] | None = None) -> bool:
    """Returns whether TFDIST_EXT_PROTECT_TRAFFIC asks for TLS between the tasks of a parameter server job.

    Raises:
        ValueError: The value is not 1, true, 0, false or empty.
    """
    return _is_on(PROTECT_TRAFFIC, environ)


def ends_together(environ: Mapping[str, str] | None = None) -> bool:
    """Returns whether TFDIST_EXT_END_TOGETHER makes workers wait for each other at exit.

    Raises:
        ValueError: The value is not 1, true, 0, false or empty.
    """
    return _is_on(END_TOGETHER, environ)


def free_restarts(environ: Mapping[str, str] | None = None) -> int:
    """Returns the number of restarts that the scheduler has not counted, from TFDIST_EXT_FREE_RESTARTS."""
    text = variable(FREE_RESTARTS, environ) or ""
    return int(text) if text.isdecimal() else 0


def keeps_freed_memory(environ: Mapping[str, str] | None = None) -> bool:
    """Returns whether glibc's allocator may be adjusted, which TFDIST_EXT_KEEP_FREED_MEMORY=0 forbids.

    Raises:
        ValueError: The value is not 1, true, 0, false or empty.
    """
    return not (variable(KEEP_FREED_MEMORY, environ) or "").strip() or _is_on(KEEP_FREED_MEMORY, environ)


def keras_home() -> str:
    """Returns the directory of Keras' downloads, or its substitute if that cannot be written."""
    home = os.path.expanduser(variable("KERAS_HOME") or "~/.keras")
    return home if os.access(home, os.W_OK) else os.path.join(tempfile.gettempdir(), ".keras")


def prefers_xla(environ: Mapping[str, str] | None = None) -> bool | None:
    """Returns what TFDIST_EXT_XLA makes `jit_compile="auto"` mean, or None if it is unset.

    Raises:
        ValueError: The value is not 1, true, 0, false or empty.
    """
    return _is_on(XLA, environ) if (variable(XLA, environ) or "").strip() else None


def uses_kernels() -> bool:
    """Returns whether embedding tables may use Numba, which TFDIST_EXT_KERNELS=0 prevents."""
    return not (variable(KERNELS) or "").strip() or _is_on(KERNELS, None)


def bucket_bytes(environ: Mapping[str, str] | None = None) -> int | None:
    """Returns the default size of a gradient bucket from TFDIST_EXT_BUCKET_BYTES, or None if it is unset.

    Raises:
        ValueError: The value is not a positive integer.
    """
    text = (variable(BUCKET_BYTES, environ) or "").strip()
    if text and not (text.isdecimal() and int(text)):
        raise ValueError(
            f"{BUCKET_BYTES} must be a positive number of bytes, such as 4194304; received {text!r}."
        )
    return int(text) if text else None


def _is_on(name: str, environ: Mapping[str, str] | None) -> bool:
    text = (variable(name, environ) or "").strip().lower()
    if text not in ("1", "true", "0", "false", ""):
        raise ValueError(f"{name} must be 1 or 0; received {text!r}.")
    return text in ("1", "true")


def restart_count(environ: Mapping[str, str] | None = None) -> int:
    """Reads how often `tfdist-ext run --max-restarts` started this group again, TFDIST_RESTART_COUNT.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        0 in the first attempt, and without that launcher.
    """
    text = variable(RESTART_COUNT, environ) or ""
    return int(text) if text.isdecimal() else 0


def full_ps_bytes(environ: Mapping[str, str] | None = None) -> int | None:
    """Reads how many bytes a ps holds before the next one gets variables, TFDIST_EXT_FULL_PS_BYTES.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        The number; 0 spreads every model over all ps. None if it is unset.

    Raises:
        ValueError: The text is no whole number.
    """
    text = (variable(FULL_PS, environ) or "").strip()
    if text and not text.isdecimal():
        raise ValueError(f"{FULL_PS} must be a whole number of bytes; received {text!r}.")
    return int(text) if text else None


def start_timeout_seconds(default: float, environ: Mapping[str, str] | None = None) -> float:
    """Reads how long tasks wait for each other at the start, TFDIST_EXT_START_TIMEOUT_SECONDS.

    Args:
        default: What counts if it is unset.
        environ: Variables to read instead of the process's.

    Returns:
        Seconds.

    Raises:
        ValueError: The text is no number above 0.
    """
    return _seconds(START_TIMEOUT, default, environ)


def peer_timeout_seconds(default: float, environ: Mapping[str, str] | None = None) -> float:
    """Returns how long a job waits for a silent task: TFDIST_EXT_PEER_TIMEOUT_SECONDS, or else `default`.

    Raises:
        ValueError: The variable is not a positive number.
    """
    return _seconds(PEER_TIMEOUT, default, environ)


def _seconds(name: str, default: float, environ: Mapping[str, str] | None) -> float:
    text = (variable(name, environ) or "").strip()
    try:
        seconds = float(text) if text else default
    except ValueError:
        seconds = 0.0
    if not 0 < seconds < float("inf"):
        raise ValueError(f"{name} must be a number of seconds above 0; received {text!r}.")
    return seconds


def seconds_to_start(given: float | None) -> float:
    """Returns how long tasks of parameter servers wait for each other at the start.

    Args:
        given: What the program says, or None.
    """
    return start_timeout_seconds(default=PATIENCE_SECONDS) if given is None else given


def unresponsive_timeout_seconds(given: float | None) -> float:
    """Returns how long the chief or a parameter server may not respond, TFDIST_EXT_UNRESPONSIVE_TIMEOUT_SECONDS.

    If that is unset, TFDIST_EXT_PEER_TIMEOUT_SECONDS applies.

    Args:
        given: The strategy's `startup_timeout_seconds`, which takes precedence.

    Raises:
        ValueError: The variable is not a positive number.
    """
    text = variable(UNRESPONSIVE_TIMEOUT)
    if given or not text:
        return given or peer_timeout_seconds(default=PATIENCE_SECONDS)
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0.0
    if not seconds > 0:
        raise ValueError(f"{UNRESPONSIVE_TIMEOUT} must be a positive number of seconds; received {text!r}.")
    return seconds


def report_directory(environ: Mapping[str, str] | None = None) -> str | None:
    """Reads in which folder this run is to be written down, TFDIST_EXT_REPORT.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        The folder, or None if it is unset or empty.
    """
    return variable(REPORT, environ) or None


def switches_diagnostics_off(environ: Mapping[str, str] | None = None) -> bool:
    """Says whether TFDIST_EXT_DIAGNOSTICS asks for steps that are not timed.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        True for "off", "false" and "0" alone.
    """
    return (variable(DIAGNOSTICS, environ) or "").strip().lower() in ("off", "false", "0")


def checks_steps(environ: Mapping[str, str] | None = None) -> bool:
    """Returns whether custom steps are checked on real examples, which TFDIST_EXT_STEP_CHECK=0 turns off."""
    return (variable(STEP_CHECK, environ) or "").strip().lower() not in ("off", "false", "0")


def tpu_name(environ: Mapping[str, str] | None = None) -> tuple[str | None, str]:
    """Reads which TPU the environment names.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        Its name or address, and the variable that has it; (None, "") without one.
    """
    for source in TPU_NAMES:
        text = (variable(source, environ) or "").strip()
        if text:
            # Colab gave host and port alone.
            bare = source == "COLAB_TPU_ADDR" and "://" not in text
            return (f"grpc://{text}" if bare else text), source
    return None, ""


def forbids_memory_growth(environ: Mapping[str, str] | None = None) -> bool:
    """Says whether TF_FORCE_GPU_ALLOW_GROWTH asks TensorFlow to take the whole memory of a GPU at once.

    Args:
        environ: Variables to read instead of the process's.

    Returns:
        True for "false" and "0" alone.
    """
    return (variable(GPU_GROWTH, environ) or "").strip().lower() in ("false", "0")


def variable(name: str, environ: Mapping[str, str] | None = None) -> str | None:
    """Reads one variable.

    Args:
        name: Name of the variable.
        environ: Variables to read instead of the process's.

    Returns:
        Its text, or None if it is unset.
    """
    return (os.environ if environ is None else environ).get(name)


def inherited() -> dict[str, str]:
    """Copies the environment, to be changed and given to a child process.

    Returns:
        A new dictionary.
    """
    return dict(os.environ)


def set_variable(name: str, value: str | None) -> None:
    """Sets a variable of this process: what a launcher would have given it.

    Args:
        name: Name of the variable.
        value: Its text; None unsets it.
    """
    if value is None:
        os.environ.pop(name, None)
    else:
        os.environ[name] = value
