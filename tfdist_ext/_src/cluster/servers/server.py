"""With which threads and which memory does a task serve?

A server waits most of the time, between short calls, often beside other tasks on few cores. Threads that look for work
in a loop before they sleep then take the time of those that have some. And each call makes large tensors and drops
them: glibc gives their memory back to the system, which clears every page of it before the next call may write there.
"""

from __future__ import annotations

import contextlib
import ctypes
from typing import Any

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host.cpus import num_cpus
from tfdist_ext._src.cluster.security import listeners

_MIN_THREADS = 2
# A worker's two calls, to compute and to send, each hold a thread while another one runs their operations.
_MIN_INTER_OP_THREADS = 3
# During an execution, the chief's call and the scheduler each hold a thread while they wait for pushes.
_THREADS_OF_EXECUTION = 2
# Options of glibc's `mallopt`, from its header malloc.h.
_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3
# What a heap may hold unused at its end; from which size a tensor has pages of its own, the most that old glibc takes.
_KEPT_BYTES, _OWN_PAGES_FROM_BYTES = 256 << 20, 32 << 20
_SAID_BY_USERS = ("GLIBC_TUNABLES", "MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_")


def keep_freed_memory() -> None:
    """Lets this process use the memory of dropped tensors again, unless its environment says something about that."""
    threshold = environment.variable("MALLOC_MMAP_THRESHOLD_") or ""
    with contextlib.suppress(AttributeError):  # Neither macOS nor musl has it.
        change = ctypes.CDLL(None).mallopt
        if not any(environment.variable(name) for name in _SAID_BY_USERS):
            change(_TRIM_THRESHOLD, _KEPT_BYTES)
            change(_MMAP_THRESHOLD, _OWN_PAGES_FROM_BYTES)
        elif threshold.isdecimal() and _OWN_PAGES_FROM_BYTES < int(threshold) < 2**31:
            # Before 2.35, glibc rejects such a threshold, like that of the setting `keep_memory`, and keeps 128 KiB.
            if not change(_MMAP_THRESHOLD, int(threshold)):
                change(_MMAP_THRESHOLD, _OWN_PAGES_FROM_BYTES)


def start_server(cluster: Any, job: str, index: int, protocol: str, num_threads: int | None = None) -> Any:
    """Starts TensorFlow's server of a task in this process.

    Args:
        cluster: `tf.train.ClusterSpec`.
        job: "worker" or "ps".
        index: Number of the task.
        protocol: As in TF_CONFIG's `rpc_layer`, "grpc".
        num_threads: How many operations run at once; None takes what `tf.config.threading` or the environment says,
            else one a core.

    Returns:
        `tf.distribute.Server`.
    """
    import tensorflow as tf

    threading = tf.config.threading
    between = num_threads or max(
        _MIN_INTER_OP_THREADS,
        _num_threads(threading.get_inter_op_parallelism_threads(), "TF_NUM_INTEROP_THREADS"),
    )
    if job == "ps" and not num_threads:
        between += _THREADS_OF_EXECUTION
    within = (
        0
        if num_threads
        else _num_threads(threading.get_intra_op_parallelism_threads(), "TF_NUM_INTRAOP_THREADS")
    )
    config = tf.compat.v1.ConfigProto(
        inter_op_parallelism_threads=between, intra_op_parallelism_threads=within
    )
    config.experimental.disable_thread_spinning = True
    _configure_gpus(config, job)
    with listeners.starting(addresses_of(cluster), [cluster.task_address(job, index)]) as port:
        definition = tf.train.ServerDef(cluster=cluster.as_cluster_def(), port=port) if port else cluster
        return tf.distribute.Server(
            definition, job_name=job, task_index=index, protocol=protocol, config=config, start=True
        )


def addresses_of(cluster: Any) -> list[str]:
    """Returns all addresses of a `tf.train.ClusterSpec`."""
    return [cluster.task_address(job, index) for job in cluster.jobs for index in cluster.task_indices(job)]


def _configure_gpus(config: Any, job: str) -> None:
    """Fills in a server's `ConfigProto`, from which it creates its devices regardless of `tf.config`."""
    import tensorflow as tf

    physical = tf.config.list_physical_devices("GPU")
    visible = [] if job != "worker" else tf.config.get_visible_devices("GPU")[:1]
    config.device_count["GPU"] = len(visible)
    config.gpu_options.visible_device_list = ",".join(str(physical.index(gpu)) for gpu in visible)
    config.gpu_options.allow_growth = not environment.forbids_memory_growth()


def _num_threads(configured: int, variable: str) -> int:
    """Takes what was asked for, else one a core; with one thread a server that waits can do nothing else."""
    text = environment.variable(variable) or ""
    asked = configured or (int(text) if text.isdecimal() else 0)
    return max(_MIN_THREADS, asked or num_cpus())
