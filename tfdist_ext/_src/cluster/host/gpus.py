"""Divides the GPUs of a host among its tasks, under Slurm and `tfdist-ext run`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from absl import logging

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery import slurm

SHARE = "TFDIST_EXT_GPU_SHARE"
VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"

_before_division: list[Any] = []


def share_variable(index: int, num_tasks: int, inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the variable that gives a task its share, unless its program selects GPUs itself."""
    return {SHARE: f"{index}/{num_tasks}/{inherited.get(VISIBLE_DEVICES, '')}"}


def shares(num_gpus: int, environ: Mapping[str, str] | None = None) -> list[range]:
    """Returns the indices of the GPUs of each task among which a launcher divides them; empty without one."""
    match (environment.variable(SHARE, environ) or "").split("/", 2):
        case [_, num_tasks, visible] if num_gpus and visible == (
            environment.variable(VISIBLE_DEVICES, environ) or ""
        ):
            count = max(1, num_gpus // int(num_tasks))
            starts = (index * count % num_gpus for index in range(int(num_tasks)))
            return [range(first, first + count) for first in starts]
        case _:
            return []


def own_gpus(num_gpus: int, environ: Mapping[str, str] | None = None) -> range | None:
    """Returns the indices of this task's GPUs, or None to keep all of them."""
    if not (of_tasks := shares(num_gpus, environ)):
        return slurm.own_gpus(num_gpus, environ)
    own = of_tasks[int((environment.variable(SHARE, environ) or "").partition("/")[0])]
    return None if len(own) == num_gpus else own


def ordinal_of(gpu: Any) -> int:
    """Returns the CUDA ordinal of a `tf.config.PhysicalDevice`."""
    return int(gpu.name.rpartition(":")[2])


def offered() -> list[Any]:
    """Returns the GPUs that were visible before `take_own_gpus` hid any."""
    import tensorflow as tf

    return list(_before_division) or tf.config.get_visible_devices("GPU")


def take_own_gpus() -> None:
    """Hides the GPUs of the other tasks of this host. Call it before TensorFlow initializes its devices."""
    import tensorflow as tf

    gpus = tf.config.get_visible_devices("GPU")
    is_chosen = len(gpus) < len(tf.config.list_physical_devices("GPU"))
    own = own_gpus(len(gpus)) if gpus and not is_chosen else None
    if own is None:
        return
    try:
        tf.config.set_visible_devices([gpus[number] for number in own], "GPU")
        _before_division[:] = gpus
        logging.info("The tasks of this host see %d GPUs; this one takes %s.", len(gpus), list(own))
    except RuntimeError as error:
        logging.warning("This task shares its GPUs with the others of this host: %s", error)
