"""Estimates the memory per worker for the layouts that apply to a model."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import plain_text
from tfdist_ext._src.sharding.worker_layout import Layout
from tfdist_ext._src.tools.memory import unallocated
from tfdist_ext._src.tools.memory.activations import Activations
from tfdist_ext._src.tools.memory.worker_bytes import WorkerBytes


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
        buffer_bytes: Buffers in which data-parallel workers exchange gradients. With `shard_weights`, these and the
            whole weights and gradients that are in use at one time.
        shard_weights: The argument of `MultiWorkerMirroredStrategy`.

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
    shard_weights: bool = False

    @property
    def total_bytes(self) -> int:
        """The sum of all parts."""
        return sum(dataclasses.astuple(self)[2:7])


class _Table(list[MemoryEstimate]):
    notes: Sequence[str] = ()

    def __repr__(self) -> str:
        rows = ["layout shard_optimizer weights gradients optimizer activations buffers total".split()]
        for one in self:
            layout = ", ".join(f"{name}={size}" for name, size in vars(one.layout).items() if size > 1)
            sizes = map(plain_text.size, (*dataclasses.astuple(one)[2:7], one.total_bytes))
            rows.append(
                [
                    (layout or "data=1") + ", shard_weights" * one.shard_weights,
                    str(one.shard_optimizer),
                    *sizes,
                ]
            )
        return "\n".join([*plain_text.table(rows, "<>"), *self.notes])


def estimate_memory(
    build_model: Callable[[], keras.Model],
    *,
    num_workers: int,
    global_batch_size: int,
    layout: Layout | None = None,
    shard_optimizer: bool | None = None,
    shard_weights: bool = False,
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
        shard_weights: Whether to estimate fully sharded weights instead of the other methods.
        input_spec: A `tf.TensorSpec` for each input, such as `dataset.element_spec[0]`; the batch dimension is ignored.
            Required if the model has no `keras.Input`, or one of variable length.

    Returns:
        A list with an estimate for each configuration, which prints as a table. Notes below the table give the total
        with `shard_weights`, and the reason for each method that is omitted.

    Raises:
        ValueError: An argument is invalid, or `layout` does not apply to the model or the number of workers.

    Example:
        >>> def build_model():
        ...     model = keras.Sequential([keras.Input([2**16]), keras.layers.Dense(2**18)])
        ...     model.compile("adam", "mse")
        ...     return model
        >>> estimate_memory(build_model, num_workers=8, global_batch_size=64, layout=Layout())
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
    options = (False, True) if shard_optimizer is None and not shard_weights else (bool(shard_optimizer),)
    if layout is not None or shard_weights:
        layout = layout or Layout()
        layout = dataclasses.replace(layout, data=layout.num_copies(num_workers))
    with unallocated.building(build_model, input_spec, global_batch_size) as built:
        traced = Activations(built.model, built.inputs)

        def estimates(one: Layout, is_fully_sharded: bool) -> Iterator[MemoryEstimate]:
            workers = WorkerBytes(built, one, is_fully_sharded)
            weights, gradients = workers.weights(), workers.gradients(traced)
            activations, buffers = workers.activations(traced, global_batch_size), workers.buffers(traced)
            for is_sharded in options[: one.data]:
                parts = np.broadcast_arrays(
                    weights, gradients, workers.optimizer(is_sharded), activations, buffers
                )
                fullest = np.argmax(sum(parts))
                sizes: list[Any] = [int(part.flat[fullest]) for part in parts]
                yield MemoryEstimate(one, is_sharded, *[*sizes, is_fully_sharded])

        return (
            _compare(estimates, num_workers) if layout is None else _Table(estimates(layout, shard_weights))
        )


def _compare(estimates: Callable[[Layout, bool], Iterator[MemoryEstimate]], num_workers: int) -> _Table:
    """Returns the estimates of all layouts that apply, with a note on `shard_weights` and on each omitted method."""
    table, notes = _Table(), {}
    try:
        if num_workers > 1:
            total = next(estimates(Layout(data=num_workers), True)).total_bytes
            notes["shard_weights"] = f"With shard_weights=True, the total is {plain_text.size(total)}."
    except ValueError as error:
        notes["shard_weights"] = f"Omitted: {error}"
    for layout in _layouts(num_workers):
        try:
            table.extend(estimates(layout, False))
        except ValueError as error:
            method = "tensor" * (layout.tensor > 1) + "pipeline" * (layout.pipeline > 1)
            # A composed layout fails for the reason of one of its methods.
            if not any(known in method for known in notes):
                notes[method] = f"Omitted: {error}"
    table.notes = list(notes.values())
    return table


def _layouts(num_workers: int) -> Iterator[Layout]:
    yield Layout(data=num_workers)
    sizes = [size for size in range(2, num_workers + 1) if num_workers % size == 0]
    for method in "tensor", "pipeline":
        for size in sizes:
            yield Layout(data=num_workers // size, **{method: size})
    for tensor in sizes:
        for pipeline in sizes:
            if num_workers % (tensor * pipeline) == 0:
                yield Layout(data=num_workers // (tensor * pipeline), tensor=tensor, pipeline=pipeline)
