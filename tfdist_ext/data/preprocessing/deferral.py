"""Rewrites a pipeline as a cheap source, in the same order, followed by its `map` stages.

Batches or examples that are dropped between the two halves are never preprocessed.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.data import batches, seed_draws
from tfdist_ext.data.preprocessing.map_function import MapFunction, NotDeferrableError, on_element

_MAPS = ("_MapDataset", "_ParallelMapDataset")
_BATCHES = ("_BatchDataset", "_ParallelBatchDataset", "_PaddedBatchDataset")
_EXPENSIVE = ("Decode", "Parse", "ReadFile", "Resize", "PyFunc", "EagerPyFunc")
OWN_INPUT = "give each worker its own input with `strategy.distribute_datasets_from_function`"


@dataclasses.dataclass(frozen=True)
class Deferred:
    """A pipeline whose preprocessing is pending.

    Attributes:
        source: Yields one raw element for each element of the pipeline.
        maps: The pending functions of whole elements, in order.
        join: The `batch` or `zip` that produces the input of `maps`, or None.
        inputs: The inputs of `join`, if any of them has pending work.
        obstacle: Why expensive work remains in `source`, with the remedy, or None.
    """

    source: tf.data.Dataset
    maps: tuple[MapFunction, ...] = ()
    join: tf.data.Dataset | None = None
    inputs: tuple[Deferred, ...] = ()
    obstacle: str | None = None

    @property
    def has_work(self) -> bool:
        """Whether any preprocessing was taken out of the source."""
        return bool(self.maps or self.inputs)

    @property
    def is_batched(self) -> bool:
        """Whether `join` is a batching stage."""
        return compat.dataset_type_name(self.join) in _BATCHES

    def functions(self) -> Iterator[MapFunction]:
        """Yields all pending functions."""
        for branch in self.inputs:
            yield from branch.functions()
        yield from self.maps

    def separate_draws(self, element: Any) -> tuple[Any, tuple[Any, ...]]:
        """Returns the data of a raw element, and the draws of each of `maps`."""
        draws = []
        for function in reversed(self.maps):
            element, drawn = element if function.draws else (element, ())
            draws.append(drawn)
        return element, tuple(reversed(draws))

    def finish(self, raw: tf.data.Dataset) -> tf.data.Dataset:
        """Preprocesses a selection of the elements of `source`."""
        joined = self.join_inputs(raw.map(on_element(self.separate_draws, raw)))
        return self.map(joined, lambda pair: self.apply_maps(*pair))

    def join_inputs(self, pairs: tf.data.Dataset) -> tf.data.Dataset:
        """Turns pairs of raw data and a context into pairs of the input of `maps` and that context."""
        if not self.inputs:
            return pairs
        if not self.is_batched:
            return self.map(pairs, lambda pair: (self._zip(pair[0]), pair[1]))
        (examples,) = self.inputs
        size = batches.static_num_rows(pairs.element_spec[0])

        def preprocess(example: Any) -> Any:
            return examples._apply(tf.nest.map_structure(_unpack, example, examples.source.element_spec))

        def with_size(leaf: Any) -> Any:
            if isinstance(leaf, tf.Tensor) and leaf.shape.rank:
                return tf.ensure_shape(leaf, [size, *leaf.shape[1:]])
            return leaf

        def collate(pair: tuple[Any, Any]) -> tf.data.Dataset:
            raw, context = pair
            done = examples.map(tf.data.Dataset.from_tensor_slices(raw), preprocess)
            batch = compat.collate(self.join, done, batches.num_rows(raw))
            return batch.map(on_element(lambda one: (tf.nest.map_structure(with_size, one), context), batch))

        return pairs.flat_map(on_element(collate, pairs))

    def apply_maps(self, element: Any, draws: Sequence[Any]) -> Any:
        """Applies `maps` to one element."""
        for function, drawn in zip(self.maps, draws, strict=True):
            element = function(element, drawn)
        return element

    def map(self, dataset: tf.data.Dataset, function: Callable[[Any], Any]) -> tf.data.Dataset:
        """Maps a function in order, with the parallelism of the pending stages."""
        stages = self.maps if self.is_batched else self.functions()
        calls = max((compat.map_parallelism(one.stage) or tf.data.AUTOTUNE for one in stages), default=1)
        if calls == 1:
            return dataset.map(on_element(function, dataset))
        return dataset.map(on_element(function, dataset), calls, deterministic=True)

    def _apply(self, element: Any) -> Any:
        element, draws = self.separate_draws(element)
        return self.apply_maps(self._zip(element) if self.inputs else element, draws)

    def _zip(self, parts: Sequence[Any]) -> Any:
        done = [branch._apply(part) for branch, part in zip(self.inputs, parts, strict=True)]
        return compat.zipped_element(self.join, done)


def defer(dataset: tf.data.Dataset, allows_unseeded: bool = False) -> Deferred:
    """Takes as much preprocessing out of a pipeline as is exact. The result shares its shuffle and cache state.

    Args:
        dataset: The pipeline.
        allows_unseeded: See `MapFunction`.
    """
    if not tf.executing_eagerly():
        return Deferred(dataset)
    try:
        return _defer_stage(dataset, allows_unseeded)
    except NotDeferrableError as error:
        return Deferred(dataset, obstacle=str(error) if is_expensive(dataset) else None)


def _defer_stage(stage: tf.data.Dataset, allows_unseeded: bool) -> Deferred:
    name = compat.dataset_type_name(stage)
    if name not in (*_MAPS, *_BATCHES, "_ZipDataset") and not compat.is_positional_stage(stage):
        if "GeneratorDataset" in _operation_types(stage):
            raise NotDeferrableError(
                f"a generator or `PyDataset` loads the data in Python. Load it in a `map` over indices, or "
                f"{OWN_INPUT}. If the batches of a `PyDataset` depend only on the index and the epoch, set "
                "`shard_across_workers = True` in its class"
            )
        raise NotDeferrableError(
            f"`{name.lstrip('_')}` needs every element. Move expensive `map` stages after it, or {OWN_INPUT}"
        )
    inputs = tuple(defer(source, allows_unseeded) for source in compat.dataset_inputs(stage))
    first, obstacle = inputs[0], next(filter(None, (branch.obstacle for branch in inputs)), None)
    if name in _MAPS:
        # All parts of a batch must see the same draws for that batch.
        return _defer_map(MapFunction(stage, allows_unseeded and not first.is_batched), first)
    if compat.is_positional_stage(stage):
        try:
            source = compat.rebuild_stage(stage, first.source) if first.has_work else stage
        except (tf.errors.OpError, ValueError) as error:
            raise NotDeferrableError(
                f"`{name.lstrip('_')}` cannot be rebuilt. Move it before `map`"
            ) from error
        return dataclasses.replace(first, source=source)
    if not any(branch.has_work for branch in inputs):
        return Deferred(stage, join=stage, obstacle=obstacle)
    if any(branch.is_batched and branch.inputs for branch in inputs):
        raise NotDeferrableError(
            f"`{name.lstrip('_')}` combines batches. Combine the examples, then batch once"
        )
    if name == "_ZipDataset":
        source = tf.data.Dataset.zip(tuple(branch.source for branch in inputs))
    else:
        source = compat.rebuild_stage(stage, _batchable(first.source))
    return Deferred(source, (), stage, inputs, obstacle)


def _defer_map(function: MapFunction, below: Deferred) -> Deferred:
    source = below.source
    if not is_dense(source.element_spec) or compat.captures_datasets(function.stage):
        raise NotDeferrableError(
            f"the first `map` reads other values than dense tensors. Convert them, or {OWN_INPUT}"
        )
    if any(node.op.startswith("LookupTable") for node in function.nodes):
        earlier = (kind for stage in compat.dataset_nodes(source) for kind in _operation_types(stage))
        if any(kind.startswith(("LookupTableInsert", "LookupTableRemove")) for kind in earlier):
            raise NotDeferrableError(
                "`map` reads a table that an earlier stage may modify. Fill the table first"
            )
    # TensorFlow fuses an adjacent shuffle and repeat, which changes their seeds. It looks through identity maps only.
    if function.draws:
        source = source.map(on_element(function.draw, source))
    elif not seed_draws.is_identity(function.function.function_def):
        source = source.with_options(tf.data.Options())
    elif below.has_work:
        source = source.map(on_element(lambda element: element, source))
    else:
        return dataclasses.replace(below, source=function.stage)
    return dataclasses.replace(below, source=source, maps=(*below.maps, function))


def _batchable(examples: tf.data.Dataset) -> tf.data.Dataset:
    """Serializes the components whose shapes may differ until they are preprocessed."""
    if not is_dense(examples.element_spec):
        raise NotDeferrableError(f"`zip` reads other values than dense tensors. Convert them, or {OWN_INPUT}")
    if all(spec.shape.is_fully_defined() for spec in tf.nest.flatten(examples.element_spec)):
        return examples
    return examples.map(on_element(functools.partial(tf.nest.map_structure, _pack), examples))


def _pack(leaf: tf.Tensor) -> tf.Tensor:
    return leaf if leaf.shape.is_fully_defined() else tf.io.serialize_tensor(leaf)


def _unpack(leaf: tf.Tensor, spec: tf.TensorSpec) -> tf.Tensor:
    if spec.shape.is_fully_defined():
        return leaf
    return tf.ensure_shape(tf.io.parse_tensor(leaf, spec.dtype), spec.shape)


def is_dense(specs: Any) -> bool:
    """Returns whether all components of an element are ordinary tensors."""
    return all(
        isinstance(spec, tf.TensorSpec) and spec.dtype not in (tf.variant, tf.resource)
        for spec in tf.nest.flatten(specs)
    )


def _operation_types(stage: tf.data.Dataset) -> set[str]:
    return {kind for one in compat.dataset_functions(stage) for kind in compat.operation_types(one.graph)}


def is_expensive(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline decodes, parses or calls Python."""
    stages = list(compat.dataset_nodes(dataset))
    # Keras' array input calls Python only to obtain the seed of its permutation.
    kinds = (found for found in map(_operation_types, stages) if "StatelessShuffle" not in found)
    return any(kind.startswith(_EXPENSIVE) for found in kinds for kind in found)


@functools.cache
def report_obstacle(obstacle: str | None) -> None:
    """Logs once why workers repeat each other's preprocessing."""
    if obstacle is not None:
        logging.warning("Every worker preprocesses all examples, which only affects speed: %s.", obstacle)
