"""Which devices of this process did the user mean, and are they there?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients


def checked(devices) -> list[str]:
    """Returns the names of the devices of a mirrored strategy.

    Args:
        devices: Names ("GPU:0", "/device:CPU:1"), or objects of `tf.config.LogicalDevice`; all GPUs, else all CPUs,
            for None and an empty list.

    Raises:
        ValueError: A device is not there, is named twice, or is no device; lists those that are there.
    """
    if devices is None or (isinstance(devices, (list, tuple)) and not devices):
        return compat.all_local_devices()
    if isinstance(devices, str) or not isinstance(devices, (list, tuple)):
        raise ValueError(
            f'Argument `devices` must be a list such as ["GPU:0", "GPU:1"]; received {devices!r}.'
        )
    there = [
        device.name
        for device in tf.config.list_logical_devices()
        if device.device_type in ("CPU", "GPU", "TPU")
    ]
    names = [str(getattr(device, "name", device)) for device in devices]
    short = [_short(name) for name in names]
    known = {device for device in map(_short, there) if device is not None}
    for name, device in zip(names, short, strict=True):
        if device not in known:
            raise ValueError(
                f"Argument `devices` names {name!r}, which this process does not have. It has "
                f"{', '.join(sorted(known))}; `tf.config.set_logical_device_configuration` splits a CPU into "
                "logical devices."
            )
        if short.count(device) > 1:
            raise ValueError(f"Argument `devices` names {name!r} twice; each device holds one replica.")
    return names


def num_logical(kind: str) -> int:
    """Counts the logical devices of a type without initializing TensorFlow."""
    devices = tf.config.get_visible_devices(kind)
    return sum(len(tf.config.get_logical_device_configuration(device) or [device]) for device in devices)


def short_names(devices: Sequence[str]) -> list[str]:
    """Returns names of the form "GPU:0"."""
    return [_short(device) or device for device in devices]


def num_gpus_among(devices: Sequence[str]) -> int:
    """Counts the GPUs in a list of device names."""
    return sum(name.startswith("GPU") for name in short_names(devices))


def require_all_gpus(devices: Sequence[str]) -> None:
    """Raises `RuntimeError` if automatically selected devices leave a visible GPU unused."""
    if num_gpus_among(devices) < num_logical("GPU"):
        raise RuntimeError(
            f"{num_logical('GPU')} GPU(s) are visible, but the replicas were placed on "
            f"{', '.join(short_names(devices))}. Create the strategy before running any TensorFlow operation. To "
            "leave GPUs unused, hide them with CUDA_VISIBLE_DEVICES or `tf.config.set_visible_devices`."
        )


def _short(name) -> str | None:
    """Returns "CPU:0" for any of TensorFlow's ways to say so, None for what is no device."""
    try:
        spec = tf.DeviceSpec.from_string(_with_slash(name))
    except (ValueError, TypeError, AttributeError):
        return None
    if spec.device_type is None:
        return None
    return f"{spec.device_type.upper()}:{spec.device_index or 0}"


def _with_slash(name: str) -> str:
    return name if name.startswith("/") else f"/{name}"


def copies(value: Any, devices: Sequence[str]) -> list[Any]:
    """Returns a tensor or `tf.IndexedSlices` on each device."""
    results = [compat.copy_to_device(value, device) for device in devices] if len(devices) > 1 else [value]
    if isinstance(value, tf.IndexedSlices) and sparse_gradients.is_distinct(value.indices):
        for result in results:
            sparse_gradients.distinct(result.indices)
    return results
