"""Private names through which single TensorFlow collectives are launched, with a chosen instance key."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

# TensorFlow counts its own keys up from 100.
_FIRST_FIXED_KEY = 2**30


def fixed_instance_key(*signature: object) -> int:
    """Returns an instance key that is the same on all workers. The next 1,023 keys are usable too.

    TensorFlow draws a new key for every launch, asks the leader about it, and never frees its record. A fixed key costs
    that once. It is tied to its first shape and dtype, so the signature must determine both.
    """
    return _FIRST_FIXED_KEY + zlib.crc32(repr(signature).encode()) % (_FIRST_FIXED_KEY - 1024)


def launch_collective(
    operations: Any,
    op: Callable[..., tf.Tensor],
    inputs: Sequence[tf.Tensor],
    options: Any,
    keys: Sequence[int | tf.Tensor] | None = None,
) -> list[tf.Tensor]:
    """Adds a collective to the graph on each local device, after that device's earlier ones.

    Args:
        operations: A `TensorFlowCollectives`.
        op: A raw operation such as `CollectiveGatherV2`, with its own attributes bound.
        inputs: The input on each local device.
        options: The communication options.
        keys: The instance key on each device. By default a new one, with which TensorFlow compares the workers' shapes.
    """
    results = []
    for local, (launcher, tensor) in enumerate(zip(operations._launchers, inputs, strict=True)):
        key = launcher._next_instance_key() if keys is None else keys[local]
        token, merged = launcher._get_ordering_token(), launcher._options.merge(options)
        with tf.device(launcher._device):
            result = op(
                input=tensor,
                group_size=launcher._group_size,
                group_key=launcher._group_key,
                instance_key=key,
                ordering_token=[] if token is None else [token],
                communication_hint=merged.implementation.value.lower(),
                timeout_seconds=merged.timeout_seconds,
            )
        results.append(result)
    return results
