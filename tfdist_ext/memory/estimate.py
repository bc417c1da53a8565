"""Estimates the memory per worker for the layouts that apply to a model."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext.memory import unallocated
from tfdist_ext.memory.activations import Activations
from tfdist_ext.memory.worker_bytes import WorkerBytes
from tfdist_ext.sharding.worker_layout import Layout


@dataclasses.dataclass(frozen=True)
class MemoryEstimate:
    """The memory of the worker that needs the most under one configuration. See `estimate_memory`.

    Attributes:
        layout: The argument of `MultiWorkerMirroredStrategy`.
        shard_optimizer: The argument of `MultiWorkerMirroredStrategy`.
        weight_bytes: Trainable and non-trainable weights. Exact.
        gradient_bytes: One gradient of each trainable weight.
        optimizer_bytes: Slots and other variables of the optimizer. Exact.
        activation_bytes: Tensors that the backward pass reads, according to the unoptimized graph of `model.call`.
            Those inside loops, such as the states of an RNN, and those of data-dependent shape are not counted.
        buffer_bytes: Buffers in which data-parallel workers exchange gradients.

    Example:
        >>> MemoryEstimate(Layout(data=1), False, 100, 100, 200, 50, 0).total_bytes
        450
    """

    layout: Layout
    shard_optimizer: bool
    weight_bytes: int
    gradient_bytes: int
    optimizer_bytes: int
    activation_bytes: int
    buffer_bytes: int

    @property
    def total_bytes(self) -> int:
        """The sum of all parts."""
        return sum(dataclasses.astuple(self)[2:])


class _Table(list[MemoryEstimate]):
    def __repr__(self) -> str:
        rows = ["layout shard_optimizer weights gradients optimizer activations buffers total".split()]
        for one in self:
            layout = ", ".join(f"{name}={size}" for name, size in vars(one.layout).items() if size > 1)
            sizes = map(_format_bytes, (*dataclasses.astuple(one)[2:], one.total_bytes))
            rows.append([layout or "data=1", str(one.shard_optimizer), *sizes])
        first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
        return "\n".join("  ".join([row[0].ljust(first), *map(str.rjust, row[1:], widths)]) for row in rows)


def _format_bytes(size: int) -> str:
    power = min((size.bit_length() - 1) // 10, 4)
    return f"{size / 1024**power:.1f} {'KMGT'[power - 1]}iB" if power > 0 else f"{size} B"


def estimate_memory(
    build_model: Callable[[], keras.Model],
    *,
    num_workers: int,
    global_batch_size: int,
    layout: Layout | None = None,
    shard_optimizer: bool | None = None,
    input_spec: Any = None,
) -> list[MemoryEstimate]:
    """Estimates the memory per worker for training under `MultiWorkerMirroredStrategy`, with one device per worker.

    Runs on: any process, outside of `strategy.scope()`. It needs no cluster and allocates no trainable weights or
    slots. Models that are built afterwards get the same names and initial values as without the call.

    Leave headroom for what is not counted: the TensorFlow runtime, the input pipeline, temporary tensors, memory that
    the allocator retains, and the copy of weights and slots during an asynchronous checkpoint.

    Args:
        build_model: Creates and compiles a new model. It must not read or load weights.
        num_workers: Number of workers.
        global_batch_size: Examples per step, over all workers.
        layout: The layout to estimate. By default, all that apply to the model.
        shard_optimizer: Whether the optimizer is sharded. By default, both where there is data parallelism.
        input_spec: A `tf.TensorSpec` for each input, such as `dataset.element_spec[0]`; the batch dimension is ignored.
            Required if the model has no `keras.Input`, or one of variable length.

    Returns:
        A list with an estimate for each configuration, which prints as a table.

    Raises:
        ValueError: An argument is invalid, or `layout` does not apply to the model or the number of workers.

    Example:
        >>> def build_model():
        ...     model = keras.Sequential([keras.Input([2**16]), keras.layers.Dense(2**18)])
        ...     model.compile("adam", "mse")
        ...     return model
        >>> estimate_memory(build_model, num_workers=8, global_batch_size=64)
        layout  shard_optimizer   weights  gradients  optimizer  activations   buffers      total
        data=8            False  64.0 GiB   64.0 GiB  128.0 GiB     18.0 MiB  64.0 GiB  320.0 GiB
        data=8             True  64.0 GiB   64.0 GiB   16.0 GiB     18.0 MiB  64.0 GiB  208.0 GiB
    """
    if isinstance(build_model, keras.Layer) or not callable(build_model):
        raise ValueError(
            f"Argument `build_model` must be a function that creates a model; received {build_model!r}."
        )
    for name, value in ("num_workers", num_workers), ("global_batch_size", global_batch_size):
        if type(value) is not int or value < 1:
            raise ValueError(f"Argument `{name}` must be a positive integer; received {value!r}.")
    if not isinstance(layout, Layout | None):
        raise ValueError(f"Argument `layout` must be a `tfdist_ext.Layout` or None; received {layout!r}.")
    if tf.distribute.has_strategy():
        raise ValueError("Call `estimate_memory` outside of `strategy.scope()`.")
    layouts = (
        [dataclasses.replace(layout, data=layout.num_copies(num_workers))]
        if layout
        else _layouts(num_workers)
    )
    table = _Table()
    with unallocated.building(build_model, input_spec, global_batch_size) as built:
        traced = Activations(built.model, built.inputs)
        for one in layouts:
            try:
                workers = WorkerBytes(built, one)
            except ValueError as error:
                if layout is not None:
                    raise
                logging.info("The memory estimate omits %s: %s", one, error)
                continue
            weights, gradients = workers.weights(), workers.gradients(traced)
            activations, buffers = workers.activations(traced, global_batch_size), gradients * (one.data != 1)
            for is_sharded in (False, True)[: one.data] if shard_optimizer is None else (shard_optimizer,):
                parts = np.broadcast_arrays(
                    weights, gradients, workers.optimizer(is_sharded), activations, buffers
                )
                fullest = np.argmax(sum(parts))
                table.append(MemoryEstimate(one, is_sharded, *(int(part.flat[fullest]) for part in parts)))
    return table


def _layouts(num_workers: int) -> Iterator[Layout]:
    yield Layout(data=num_workers)
    for method in "tensor", "pipeline":
        for size in range(2, num_workers + 1):
            if num_workers % size == 0:
                yield Layout(data=num_workers // size, **{method: size})
