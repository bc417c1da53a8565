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

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import IndexedSource
from tfdist_ext._src.data import messages, seed_draws
from tfdist_ext._src.data.preprocessing import costs, function_cut, nested_maps
from tfdist_ext._src.data.preprocessing.map_function import MapFunction, NotDeferrableError, on_element
from tfdist_ext._src.step.inputs import batches

_MAPS = ("_MapDataset", "_ParallelMapDataset")
_BATCHES = ("_BatchDataset", "_ParallelBatchDataset", "_PaddedBatchDataset")
_TOO_LARGE = "the input of `map` is much larger than its result. Extract the example in the first `map`"
SHARD_EXAMPLES = (
    "To divide the work among the workers, with each example once per epoch but in another order, use "
    "`dataset = tfdist_ext.data.shard_examples(dataset)`."
)
OWN_INPUT = "give each worker its own input with `strategy.distribute_datasets_from_function`"


@dataclasses.dataclass(frozen=True)
class Deferred:
    """A pipeline whose preprocessing is pending.

    Attributes:
        source: Yields one raw element for each element of the pipeline.
        maps: The pending functions of whole elements, in order.
        join: The `batch`, `zip` or `IndexedSource` that produces the input of `maps`, or None.
        inputs: The inputs of `join`, if any of them has pending work.
        obstacle: Why expensive work remains in `source`, with the remedy, or None.
        is_cached: Whether a `cache` was taken out too. The reader must cache the results, which all passes share.
    """

    source: tf.data.Dataset
    maps: tuple[MapFunction, ...] = ()
    join: tf.data.Dataset | None = None
    inputs: tuple[Deferred, ...] = ()
    obstacle: str | None = None
    is_cached: bool = False

    @property
    def has_work(self) -> bool:
        """Whether any preprocessing was taken out of the source."""
        return bool(self.maps or self.inputs)

    @property
    def is_batched(self) -> bool:
        """Whether `join` is a batching stage."""
        return compat.dataset_type_name(self.join) in _BATCHES or isinstance(self.join, IndexedSource)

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
        if isinstance(self.join, IndexedSource):
            read = self.join.indexed_rows.read
            return pairs.map(on_element(lambda pair: (read(pair[0]), pair[1]), pairs), synchronous=True)
        if not self.is_batched:
            return self.map(pairs, lambda pair: (self._zip(pair[0]), pair[1]))
        (examples,) = self.inputs
        size = batches.static_num_rows(pairs.element_spec[0])

        def preprocess(example: Any) -> Any:
            return examples.apply(tf.nest.map_structure(_unpack, example, examples.source.element_spec))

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

    def apply(self, element: Any) -> Any:
        """Preprocesses one element of `source`, unless `join` is a batching stage with pending inputs."""
        element, draws = self.separate_draws(element)
        return self.apply_maps(self._zip(element) if self.inputs else element, draws)

    def _zip(self, parts: Sequence[Any]) -> Any:
        done = [branch.apply(part) for branch, part in zip(self.inputs, parts, strict=True)]
        return compat.zipped_element(self.join, done)


@dataclasses.dataclass(frozen=True)
class Rules:
    """What a rewrite may do.

    Attributes:
        allows_unseeded: See `MapFunction`.
        is_legacy: Whether to rewrite as earlier releases did, whose saved iterators have that structure.
    """

    allows_unseeded: bool = False
    is_legacy: bool = False


def defer(dataset: tf.data.Dataset, rules: Rules | None = None) -> Deferred:
    """Takes as much preprocessing out of a pipeline as is exact. The result shares its shuffle and cache state."""
    if not tf.executing_eagerly():
        return Deferred(dataset)
    try:
        return _defer_stage(dataset, rules or Rules())
    except NotDeferrableError as error:
        return _in_place(dataset, str(error))


def _in_place(dataset: tf.data.Dataset, obstacle: str) -> Deferred:
    return Deferred(dataset, obstacle=obstacle if costs.is_expensive(dataset) else None)


def _needs_every_element(name: str) -> str:
    return f"{messages.stage(name)} needs every element. Move expensive `map` stages after it"


def _defer_stage(stage: tf.data.Dataset, rules: Rules) -> Deferred:
    if isinstance(stage, IndexedSource):
        positions = stage.indexed_rows.positions()
        return Deferred(positions, (), stage, (Deferred(positions, (MapFunction(stage, False),)),))
    name = compat.dataset_type_name(stage)
    if name not in (*_MAPS, *_BATCHES, "_ZipDataset") and not compat.is_positional_stage(stage):
        if "GeneratorDataset" in costs.operation_types(stage):
            raise NotDeferrableError(
                f"a generator or `PyDataset` loads the data in Python. Load it in a `map` over indices, or "
                f"{OWN_INPUT}. If the batches of a `PyDataset` depend only on the index and the epoch, set "
                "`shard_across_workers = True` in its class"
            )
        if rules.is_legacy or (deferred := _defer_special(stage, rules)) is None:
            raise NotDeferrableError(_needs_every_element(name))
        return deferred
    inputs = tuple(_defer_input(name, source, rules) for source in compat.dataset_inputs(stage))
    first, obstacle = inputs[0], next(filter(None, (branch.obstacle for branch in inputs)), None)
    if name in _MAPS:
        # All parts of a batch must see the same draws for that batch.
        return _defer_map(MapFunction(stage, rules.allows_unseeded and not first.is_batched), first)
    if compat.is_positional_stage(stage):
        try:
            source = compat.rebuild_stage(stage, first.source) if first.has_work else stage
        except (tf.errors.OpError, ValueError) as error:
            raise NotDeferrableError(
                f"{messages.stage(name)} cannot be rebuilt. Move it before `map`"
            ) from error
        return dataclasses.replace(first, source=source)
    if not any(branch.has_work for branch in inputs):
        return Deferred(stage, join=stage, obstacle=obstacle)
    if any(branch.is_batched and branch.inputs for branch in inputs):
        raise NotDeferrableError(
            f"{messages.stage(name)} combines batches. Combine the examples, then batch once"
        )
    if name == "_ZipDataset":
        source = tf.data.Dataset.zip(tuple(branch.source for branch in inputs))
    else:
        source = compat.rebuild_stage(stage, _batchable(first.source))
    return Deferred(source, (), stage, inputs, obstacle, first.is_cached)


def _defer_input(reader: str, stage: tf.data.Dataset, rules: Rules) -> Deferred:
    """Defers the input of a stage of type `reader`."""
    if rules.is_legacy:
        return defer(stage, rules)
    is_ragged = reader in _BATCHES and compat.dataset_type_name(stage) == "_DenseToRaggedDataset"
    if is_ragged and costs.is_expensive(stage):
        (stage,) = compat.dataset_inputs(stage)  # `compat.collate` converts the examples.
    deferred = defer(stage, rules)
    if deferred.is_cached and reader not in (*_BATCHES, "_PrefetchDataset", "_OptionsDataset"):
        return _in_place(stage, _needs_every_element("CacheDataset"))
    if reader == "_ShuffleDataset" and isinstance(deferred.join, IndexedSource):
        return _in_place(
            stage, "`shuffle()` reorders batches that are read from files. Pass `shuffle=True` instead"
        )
    holds_elements = reader in (*_BATCHES, "_ShuffleDataset")
    if not holds_elements or not deferred.has_work or (deferred.is_batched and deferred.inputs):
        return deferred
    # Raw elements take the place of preprocessed ones in the batch or buffer, so they must not be much larger.
    function = function_cut.trace(deferred.source, deferred.apply)
    if selections := function_cut.selections(function):
        cut = function_cut.FunctionCut(function, selections)
        if not cut.second_types:
            return _in_place(stage, _TOO_LARGE)
        deferred = _defer_second_half(cut, deferred, rules, filters=False)
        function = function_cut.trace(deferred.source, deferred.apply)
    return _in_place(stage, _TOO_LARGE) if function_cut.is_input_too_large(function) else deferred


def _defer_special(stage: tf.data.Dataset, rules: Rules) -> Deferred | None:
    """Defers work past the stages that need every element only in some pipelines."""
    name = compat.dataset_type_name(stage)
    if name in nested_maps.STAGES:
        hoisted = nested_maps.hoist(stage)
        if hoisted is None:
            return None
        (records,) = compat.dataset_inputs(hoisted)
        below = _in_place(records, _needs_every_element(name))
        return _defer_map(MapFunction(hoisted, rules.allows_unseeded), below)
    if name not in ("_FilterDataset", "CacheDataset") or not costs.is_expensive(stage):
        return None
    below = _defer_input(name, compat.dataset_inputs(stage)[0], rules)
    if not below.has_work:
        return None
    if name == "CacheDataset":
        # A cache would freeze the first result of anything random, and the original may already hold it.
        is_random = compat.unseeded_steps(stage) or any(one.draws for one in below.functions())
        if (
            is_random
            or compat.cache_file(stage)
            or any(map(compat.differs_by_pass, compat.dataset_nodes(stage)))
        ):
            return None
        return dataclasses.replace(below, is_cached=True)
    predicate = MapFunction(stage, rules.allows_unseeded)
    if predicate.draws or below.is_batched:
        return None
    function = function_cut.trace(below.source, below.apply, lambda one: predicate.flat_results(one, ())[0])
    cut = function_cut.FunctionCut(function)
    return (
        _defer_second_half(cut, below, rules, filters=True) if costs.has_expensive(cut.second_types) else None
    )


def _defer_second_half(
    cut: function_cut.FunctionCut, below: Deferred, rules: Rules, filters: bool
) -> Deferred:
    if cut.has_first_draws:  # Parallel calls would take the random numbers in another order on each worker.
        source = below.source.map(on_element(cut.first, below.source))
    else:
        source = below.map(below.source, cut.first)
    if filters:
        source = source.filter(on_element(lambda pair: pair[0], source))
    second = MapFunction(below.map(source, cut.second), rules.allows_unseeded)
    return _defer_map(second, Deferred(source, obstacle=below.obstacle, is_cached=below.is_cached))


def _defer_map(function: MapFunction, below: Deferred) -> Deferred:
    source = below.source
    if not costs.is_dense(source.element_spec) or compat.captures_datasets(function.stage):
        raise NotDeferrableError(
            f"the first `map` reads other values than dense tensors. Convert them, or {OWN_INPUT}"
        )
    if any(node.op.startswith("LookupTable") for node in function.nodes):
        earlier = (kind for stage in compat.dataset_nodes(source) for kind in costs.operation_types(stage))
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
    if not costs.is_dense(examples.element_spec):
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


@functools.cache
def report_obstacle(obstacle: str | None, suggests_shards: bool) -> None:
    """Logs once why preprocessing is not divided, and whether `shard_examples` would divide it."""
    if obstacle is not None:
        remedy = f" {SHARD_EXAMPLES}" if suggests_shards else ""
        logging.warning(
            "Every worker preprocesses all examples, which only affects speed: %s.%s", obstacle, remedy
        )
