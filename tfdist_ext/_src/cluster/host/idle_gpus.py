"""Gives each task of a parameter server job the GPU that it uses, if any, and finds the GPUs that none uses."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext._src.cluster.addresses import split_address
from tfdist_ext._src.cluster.host import gpu_identity, gpus
from tfdist_ext._src.cluster.host.gpu_identity import Gpu
from tfdist_ext._src.cluster.specification import ClusterSpecification

Usage = Mapping[str, Sequence[Sequence[str]]]


def keep_needed_gpu(cluster: ClusterSpecification, computes: bool) -> dict[str, list[Gpu]]:
    """Hides all GPUs but one from a task that computes, and all from another task, unless TensorFlow has started.

    Workers of one host that see the same GPUs take them in turn.

    Returns:
        The GPUs that the task was `offered`, and those that are `used`: by it, or by the launcher's other tasks.
    """
    import tensorflow as tf

    offered = gpus.offered()
    if computes:
        gpus.take_own_gpus()
    visible = tf.config.get_visible_devices("GPU")
    shares = gpus.shares(len(offered))
    if visible:
        kept = [visible[0 if shares else _position_on_host(cluster) % len(visible)]] if computes else []
        with contextlib.suppress(RuntimeError):
            tf.config.set_visible_devices(kept, "GPU")
    used = [*tf.config.get_visible_devices("GPU")[:1], *(offered[share[0]] for share in shares)]
    return {"offered": _identify(offered), "used": _identify(used if computes else [])}


def _position_on_host(cluster: ClusterSpecification) -> int:
    hosts = {task: split_address(address)[0] for task, address in cluster.members if task.type == "worker"}
    own = hosts.get(cluster.task)
    return sum(host == own and task.index < cluster.task.index for task, host in hosts.items())


def _identify(devices: Sequence[Any]) -> list[Gpu]:
    return gpu_identity.identify([gpus.ordinal_of(device) for device in devices])


def describe_idle(usage: Mapping[str, Usage]) -> str | None:
    """Returns the warning about GPUs that no worker uses, given each task's result of `keep_needed_gpu`.

    Example:
        >>> print(describe_idle({"worker:0": {"offered": [("a", "0")], "used": [("a", "0")]}}))
        None
    """
    taken: dict[str, set[Gpu]] = {}

    def take(gpu: Gpu) -> None:
        for key in filter(None, (gpu.host, gpu.uuid)):
            taken.setdefault(key, set()).add(gpu)

    for own in usage.values():
        for fields in own["used"]:
            take(Gpu(*fields))
    idle = []
    for task, own in usage.items():
        for gpu in (Gpu(*fields) for fields in own["offered"]):
            near = taken.get(gpu.host, set()) | taken.get(gpu.uuid, set())
            if all(gpu_identity.compare(gpu, other) == "distinct" for other in near):
                idle.append(task)
                take(gpu)
    if not idle:
        return None
    tasks = list(dict.fromkeys(idle))
    names = ", ".join(tasks[:3]) + (f" and {len(tasks) - 3} more" if len(tasks) > 3 else "")
    return (
        f"{len(idle)} GPU(s) of {names} will stay idle: each worker computes on one GPU, and parameter servers and "
        "the chief use none. Start one worker for each GPU, or hide the others with CUDA_VISIBLE_DEVICES."
    )
