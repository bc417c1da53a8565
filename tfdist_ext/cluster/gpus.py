"""Divides the GPUs of a host among its tasks, under Slurm and `tfdist-ext run`."""

from __future__ import annotations

from collections.abc import Mapping

from absl import logging

from tfdist_ext.cluster import environment, slurm

SHARE = "TFDIST_EXT_GPU_SHARE"
VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"


def share_variable(index: int, num_tasks: int, inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the variable that gives a task its share, unless its program selects GPUs itself."""
    return {SHARE: f"{index}/{num_tasks}/{inherited.get(VISIBLE_DEVICES, '')}"}


def own_gpus(num_gpus: int, environ: Mapping[str, str] | None = None) -> range | None:
    """Returns the indices of this task's GPUs, or None to keep all of them."""
    match (environment.variable(SHARE, environ) or "").split("/", 2):
        case [index, num_tasks, visible] if visible == (environment.variable(VISIBLE_DEVICES, environ) or ""):
            count = max(1, num_gpus // int(num_tasks))
            first = int(index) * count % num_gpus
            return None if count == num_gpus else range(first, first + count)
        case _:
            return slurm.own_gpus(num_gpus, environ)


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
        logging.info("The tasks of this host see %d GPUs; this one takes %s.", len(gpus), list(own))
    except RuntimeError as error:
        logging.warning("This task shares its GPUs with the others of this host: %s", error)
