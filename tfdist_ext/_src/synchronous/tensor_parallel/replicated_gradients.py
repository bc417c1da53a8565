"""Keeps the weights that are not split identical on the tensor-parallel workers.

These workers compute the same gradients only up to rounding errors: `AddN`, for example, starts with whichever input
buffer it can reuse. All of them therefore apply the gradients of the first.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.collectives import bundles
from tfdist_ext._src.collectives.device_sums import Value
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.synchronous.tensor_parallel.variable import is_split


def from_first_worker(gradients: Sequence[Any], variables: Sequence[Any], host: HostCollectives) -> list[Any]:
    """Replaces the gradients of replicated variables with those of the first tensor-parallel worker."""
    results = list(gradients)
    has_device_sums = host.on_devices is not None and not tf.executing_eagerly()
    # By the dtype of their sum on the devices; None for those that pass through the host.
    packs: dict[tf.DType | None, dict[int, Value]] = {}
    for index, (gradient, variable) in enumerate(zip(gradients, variables, strict=True)):
        if not is_split(variable):
            value = gradient if isinstance(gradient, tf.IndexedSlices) else tf.convert_to_tensor(gradient)
            on_devices = has_device_sums and isinstance(value, tf.Tensor) and value.shape.is_fully_defined()
            if not on_devices or value.shape.num_elements():
                packs.setdefault(value.dtype if on_devices else None, {})[index] = value
    for dtype, pack in packs.items():
        send = _through_host if dtype is None else _on_devices
        for index, value in zip(pack, send(list(pack.values()), host), strict=True):
            results[index] = value
    return results


def _on_devices(gradients: Sequence[tf.Tensor], host: HostCollectives) -> list[tf.Tensor]:
    assert host.on_devices is not None
    flat = tf.concat([tf.reshape(gradient, [-1]) for gradient in gradients], 0)
    # Every worker's graph must use its gradients, or the workers would build different deferred gathers.
    (total,) = host.on_devices.sum([tf.where(host.group.rank == 0, flat, tf.zeros([], flat.dtype))])
    parts = tf.split(total, [gradient.shape.num_elements() for gradient in gradients])
    return [tf.reshape(part, gradient.shape) for part, gradient in zip(parts, gradients, strict=True)]


def _through_host(gradients: Sequence[Value], host: HostCollectives) -> list[Value]:
    own = [t for g in gradients for t in ((g.values, g.indices) if isinstance(g, tf.IndexedSlices) else (g,))]
    received = iter(host.call(functools.partial(_broadcast, host.group), own, own))
    return [
        tf.IndexedSlices(next(received), next(received), gradient.dense_shape)
        if isinstance(gradient, tf.IndexedSlices)
        else next(received)
        for gradient in gradients
    ]


def _broadcast(group: ProcessGroup, *arrays: np.ndarray) -> list[np.ndarray]:
    sent = [np.atleast_1d(array)[: 0 if group.rank else None] for array in arrays]
    first = bundles.all_gather(group, sent, "tensor parallel/replicated gradients")[0]
    return [new if own.ndim else new.reshape(()) for new, own in zip(first, arrays, strict=True)]
