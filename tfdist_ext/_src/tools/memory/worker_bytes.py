"""Counts the bytes on each worker under a layout, by the planning functions that training uses."""

from __future__ import annotations

import collections
import itertools
import math
from collections.abc import Container, Iterable, Mapping
from typing import NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.layers.dynamic_embedding import DynamicEmbedding
from tfdist_ext._src.layers.sharded_embedding import ShardedEmbedding
from tfdist_ext._src.layers.tensor_parallel import split_axes
from tfdist_ext._src.sharding import optimizer_plan
from tfdist_ext._src.sharding.dynamic import index
from tfdist_ext._src.sharding.dynamic.table import tables_among
from tfdist_ext._src.sharding.layout import Partitions, RowLayout
from tfdist_ext._src.sharding.members import members_of
from tfdist_ext._src.sharding.variable import resized
from tfdist_ext._src.sharding.worker_layout import FOR_ANY_MODEL, Layout
from tfdist_ext._src.synchronous import sharded_optimizer
from tfdist_ext._src.synchronous.fully_sharded.variable import division_of
from tfdist_ext._src.synchronous.pipeline import schedule, support
from tfdist_ext._src.synchronous.pipeline.micro_batches import MICRO_BATCHES_PER_STAGE
from tfdist_ext._src.synchronous.pipeline.model import PipelineModel
from tfdist_ext._src.synchronous.tensor_parallel.variable import check_splittable
from tfdist_ext._src.tools.memory.activations import Activations
from tfdist_ext._src.tools.memory.unallocated import Unallocated


class _Split(NamedTuple):
    """The length along an axis of a weight on each worker of a model copy, and the dimensions that divide it."""

    axis: int
    sizes: list[int]
    over: tuple[str, ...]


class WorkerBytes:
    """The memory of the workers of a layout whose `data` is set. All arrays broadcast to `[data, workers per copy]`.

    Raises:
        ValueError: The layout does not apply to the model.
    """

    def __init__(self, built: Unallocated, layout: Layout, shard_weights: bool = False):
        assert layout.data is not None
        self._model, self._slots, self._layout = built.model, built.slots, layout
        self._num_copies, self._num_parts = layout.data, layout.workers_per_copy
        self._tables = {
            id(weight): weight
            for layer in compat.layers_of(self._model)
            if isinstance(layer, ShardedEmbedding) and layer.shard_over_workers
            for weight in layer.weights
        }
        self._dynamic = {
            table: layer.shard_over_workers
            for layer in compat.layers_of(self._model)
            if isinstance(layer, DynamicEmbedding)
            for table in tables_among(layer.weights)
        }
        self._num_partitions = {
            id(weight): table.num_partitions
            for table, is_sharded in self._dynamic.items()
            if is_sharded
            for weight in table.variables
        }
        if self._dynamic and self._num_parts > 1:
            raise ValueError(f"`DynamicEmbedding` is unsupported with {layout}.")
        if self._tables and self._num_parts > 1:
            raise ValueError(f"`shard_over_workers=True` is unsupported with {layout}.")
        self._divisions = _divisions(self._model, layout) if shard_weights else {}
        self._stages = _stages(self._model, layout) if layout.pipeline > 1 else {}
        self._axes = _tensor_axes(self._model, layout) if layout.tensor > 1 else {}
        self._splits = {id(w): split for w in self._model.weights if (split := self._split_of(w))}
        self._held = {id(weight): self._held_elements(weight) for weight in self._model.weights}

    def _split_of(self, weight: keras.Variable) -> _Split | None:
        layout, axis, owner = self._layout, self._axes.get(id(weight)), self._stages.get(id(weight))
        over = ("pipeline",) * (owner is not None) + ("tensor",) * (axis is not None)
        if not (over and weight.ndim):
            return None
        length = weight.shape[axis or 0]
        sizes = [length] * layout.tensor if axis is None else optimizer_plan.even_sizes(length, layout.tensor)
        holds = [owner in (None, stage) for stage in range(layout.pipeline)]
        return _Split(axis or 0, [size * one for one in holds for size in sizes], over)

    def _held_elements(self, weight: keras.Variable) -> np.ndarray:
        count, members = self._num_partitions.get(id(weight), 0), members_of(weight)
        if count or (members and id(weight) in self._tables):
            rows = (members or Partitions(count)).layout(weight.shape[0], self._num_copies).shard_sizes
            return np.array(rows)[:, None] * weight.shape[1]
        if id(weight) in self._tables:
            rows = RowLayout.interleaved(weight.shape[0], self._num_copies).shard_sizes
            return np.array(rows)[:, None] * math.prod(weight.shape[1:])
        if id(weight) in self._divisions:
            axis, sizes = self._divisions[id(weight)]
            return np.array(sizes)[:, None] * math.prod(resized(weight.shape, axis, 1))
        return np.array([math.prod(self._shape_on(weight, part)) for part in range(self._num_parts)])

    def _shape_on(self, weight: keras.Variable, part: int) -> tuple[int, ...]:
        split = self._splits.get(id(weight))
        return tuple(weight.shape) if split is None else resized(weight.shape, split.axis, split.sizes[part])

    def weights(self) -> np.ndarray:
        """Returns the bytes of weights, with the hash tables of ID maps."""
        entries = [one.entries for table in self._dynamic for one in table.maps]
        hashed = sum(np.vectorize(index.num_bytes)(self._held[id(one)] // one.shape[1]) for one in entries)
        return _total(self._model.weights, self._held) + hashed

    def gradients(self, activations: Activations) -> np.ndarray:
        """Returns the bytes of gradients. A sparse one has the rows of the global batch."""
        sparse = activations.sparse_bytes
        dense = _total(
            (weight for weight in self._model.trainable_weights if id(weight) not in sparse), self._held
        )
        return dense + sum(size * (self._held[key] > 0) for key, size in sparse.items())

    def buffers(self, activations: Activations) -> np.ndarray:
        """Returns the bytes of communication buffers, and of the whole weights and gradients that are in use."""
        if not self._divisions:
            return self.gradients(activations) * (self._num_copies != 1)
        sizes = sorted(int(_total([w], {})) for w in self._model.weights if id(w) in self._divisions)
        return np.array(2 * sum(sizes[-3:]))

    def optimizer(self, is_sharded: bool) -> np.ndarray:
        """Returns the bytes of optimizer state."""
        updated = self._held | (self._sharded_elements() if is_sharded else {})
        # A slot may have fewer columns than its weight.
        of_slots = {
            id(slot): updated[id(weight)] // max(1, math.prod(weight.shape) // max(1, math.prod(slot.shape)))
            for weight in self._model.weights
            for slot in self._slots.get(id(weight), ())
        }
        return _total(self._model.optimizer.variables, of_slots)

    def _sharded_elements(self) -> dict[int, np.ndarray]:
        shape = self._num_copies, self._num_parts
        elements: dict[int, np.ndarray] = collections.defaultdict(lambda: np.zeros(shape, np.int64))
        for optimizer in compat.innermost_optimizers(self._model.optimizer):
            weights = list(filter(sharded_optimizer.is_shardable, compat.variables_of(optimizer)))
            weights = [weight for weight in weights if id(weight) not in self._divisions]
            whole = {id(w): sharded_optimizer.request_for(optimizer, w, self._num_copies) for w in weights}
            split = [(w, whole.pop(id(w)), self._splits[id(w)]) for w in weights if id(w) in self._splits]
            for part in range(self._num_parts):
                own: dict[tuple[str, ...], dict[int, optimizer_plan.Request]] = collections.defaultdict(dict)
                for w, one, (axis, _, over) in split:
                    own[over][id(w)] = optimizer_plan.Request(self._shape_on(w, part), axis, one.is_whole)
                for requests in (whole, *own.values()):
                    plan = optimizer_plan.divide(list(requests.values()), self._num_copies)
                    for (key, one), sizes in zip(requests.items(), plan, strict=True):
                        elements[key][:, part] = np.array(sizes) * math.prod(resized(one.shape, one.axis, 1))
        return elements

    def activations(self, traced: Activations, batch_size: int) -> np.ndarray:
        """Returns the bytes that are kept for the backward pass."""
        num_stages, examples = self._layout.pipeline, math.ceil(batch_size / self._num_copies)
        per_example = np.array(traced.bytes_by_stage(self._stages, num_stages)) / batch_size
        kernels = [id(w) for w in self._model.weights if id(w) in self._axes and w.name == "kernel"]
        for stage in range(num_stages):
            own = {
                key: self._axes[key] for key in kernels if num_stages == 1 or self._stages.get(key) == stage
            }
            per_example[stage] -= traced.split_bytes(own) / batch_size * (1 - 1 / self._layout.tensor)
        in_flight = _examples_in_flight(self._model, num_stages, examples) if num_stages > 1 else examples
        return np.repeat(per_example * in_flight, self._layout.tensor)


def _total(variables: Iterable[keras.Variable], elements: Mapping[int, np.ndarray]) -> np.ndarray:
    sizes = (elements.get(id(v), math.prod(v.shape)) * tf.as_dtype(v.dtype).size for v in variables)
    return np.asarray(sum(sizes))


def _divisions(model: keras.Model, layout: Layout) -> dict[int, tuple[int, list[int]]]:
    """Returns how `shard_weights` divides each weight, by its `id`."""
    if layout.workers_per_copy > 1:
        raise ValueError(f"`shard_weights` is unsupported with {layout}.")
    if layout.data is None or layout.data == 1:
        return {}
    layers = (one for one in compat.layers_of(model) if isinstance(one, (ShardedEmbedding, DynamicEmbedding)))
    tables = {id(weight) for layer in layers for weight in layer.weights}
    found = {id(w): division_of(tuple(w.shape), tf.as_dtype(w.dtype), layout.data) for w in model.weights}
    divisions = {key: division for key, division in found.items() if division and key not in tables}
    _require_elementwise(model, divisions, "`shard_weights`")
    return divisions


def _require_elementwise(model: keras.Model, divided: Container[int], method: object) -> None:
    for optimizer in compat.innermost_optimizers(model.optimizer):
        is_affected = any(id(weight) in divided for weight in compat.variables_of(optimizer))
        if is_affected and not sharded_optimizer.is_elementwise(optimizer):
            raise ValueError(
                f"{method} requires an elementwise optimizer; received `{type(optimizer).__name__}`."
            )


def _tensor_axes(model: keras.Model, layout: Layout) -> dict[int, int]:
    splits = {}
    for layer in compat.layers_of(model):
        for weight, axis in split_axes(layer):
            check_splittable(weight, axis, layout.tensor)
            splits[id(weight)] = axis
    if not splits:
        raise ValueError(
            f"Model `{model.name}` has no tensor-parallel weights for {layout} to split. Build it from "
            f"`tfdist_ext.layers.ColumnParallelDense` and related layers. {FOR_ANY_MODEL}"
        )
    _require_elementwise(model, splits, layout)
    return splits


def _stages(model: keras.Model, layout: Layout) -> dict[int, int]:
    """Returns the stage of each weight by its `id`, except for those that several stages share."""
    if not isinstance(model, PipelineModel):
        raise ValueError(
            f"{layout} requires a `tfdist_ext.PipelineModel`; received `{type(model).__name__}`. {FOR_ANY_MODEL}"
        )
    try:
        support.check_model(model)
    except NotImplementedError as error:
        raise ValueError(str(error)) from None
    blocks, users = iter(model.blocks), collections.defaultdict(set)
    for stage, size in enumerate(model.plan_stages(layout.pipeline)):
        for block in itertools.islice(blocks, size):
            for weight in block.weights:
                users[id(weight)].add(stage)
    return {key: min(stages) for key, stages in users.items() if len(stages) == 1}


def _examples_in_flight(model: keras.Model, num_stages: int, num_examples: int) -> np.ndarray:
    count = model.num_micro_batches or MICRO_BATCHES_PER_STAGE * num_stages
    sizes = optimizer_plan.even_sizes(num_examples, count)
    lags = [schedule.num_warmup(model.schedule, stage, num_stages, count) for stage in range(num_stages)]
    return np.array([sum(sizes[: lag + 1]) for lag in lags])
