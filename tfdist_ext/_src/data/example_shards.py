"""Divides the examples of a pipeline among the workers before any of them is preprocessed.

A `shard` is inserted into the graph. The stages below it are *shared*: all workers run them, in the same order. The
stages above it are each worker's *own*, so they may filter, cache and group examples freely.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterable, Sequence
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.data import dataset_graphs, messages, seeding, shuffle_races
from tfdist_ext._src.data.preprocessing import costs
from tfdist_ext._src.data.seeded_graph import SeededGraph
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.step.inputs.shard_requests import MARKER, is_requested

Node = Any  # A NodeDef.
ELASTIC = "an elastic job reads the same batches on any number of workers"
# Prefixes of the operations that yield the same examples, in some order, when they run on each shard.
_ONLY_ORDER = (
    "ShuffleDataset", "RepeatDataset", "PrefetchDataset", "OptionsDataset", "AssertCardinalityDataset",
    "MaxIntraOpParallelismDataset", "PrivateThreadPoolDataset",
)  # fmt: skip
_INTERLEAVES = ("InterleaveDataset", "ParallelInterleaveDataset")
_EXPANDING = (*_INTERLEAVES, "LegacyParallelInterleaveDataset", "FlatMapDataset", "UnbatchDataset")
_DROPPING = ("FilterDataset", "IgnoreErrorsDataset")
_BATCHING = ("BatchDatasetV2", "ParallelBatchDataset", "PaddedBatchDatasetV2", "MapAndBatchDataset")
_DIVISIBLE = (
    *_ONLY_ORDER, *_EXPANDING, *_DROPPING, *_BATCHING, "MapDataset", "ParallelMapDataset", "CacheDataset",
    "GroupByWindowDataset", "DenseToSparseBatchDataset", "ParseExampleDataset",
)  # fmt: skip
_CYCLE_LENGTH = 16


def shard_examples(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Lets each worker run a pipeline on its own share of the examples, at the cost of the single-device order.

    Use it if a warning reports that every worker preprocesses all examples, as with `bucket_by_sequence_length`,
    `ignore_errors`, or `filter` and `cache` after expensive work. Each example is still read once per epoch, but the
    batches differ from those of one device. It has no effect without workers, or in `predict`.

    Runs on: every worker, or the chief of parameter servers.

    Args:
        dataset: A pipeline. The setting also covers transformations that are added later.

    Returns:
        The same pipeline with the setting.

    Raises:
        TypeError: `dataset` is not a `tf.data.Dataset`.

    Example:
        >>> dataset = tf.data.Dataset.range(6).filter(lambda x: x > 1).padded_batch(2)
        >>> [batch.numpy().tolist() for batch in shard_examples(dataset)]
        [[2, 3], [4, 5]]
    """
    if not isinstance(dataset, tf.data.Dataset):
        raise TypeError(
            f"Argument `dataset` must be a tf.data.Dataset; received {type(dataset).__name__}. Call "
            "`shard_examples` before the dataset is distributed."
        )
    return dataset.with_options(tf.data.Options(), name=MARKER)


def may_help(dataset: tf.data.Dataset) -> bool:
    """Returns whether `shard_examples` is worth suggesting for a pipeline."""
    stages = compat.dataset_nodes(dataset)
    return not is_requested(dataset) and all(
        "GeneratorDataset" not in costs.operation_types(one) for one in stages
    )


class NotDivisibleError(Exception):
    """Shards would not yield each example once; the message has the reason and the remedy."""


@functools.cache
def report_refusal(reason: str) -> None:
    """Logs once why a pipeline keeps the single-device order."""
    logging.warning("`shard_examples` has no effect, which only affects speed: %s.", reason)


class ExampleShards:
    """A pipeline that can be opened for any worker.

    Args:
        dataset: The pipeline.
        has_rounds: Whether the reader repeats the shards itself, and starts each round on all workers together.

    Attributes:
        operation_types: The types of all operations of the pipeline.
        num_bytes: The size of its graph.
        is_endless: Whether it repeats for ever.
        num_rounds: How often the reader must repeat a shard; -1 for ever.
        has_cache: Whether the workers cache their own examples.
        reopens_stages: Whether a stage can be opened, and reshuffle, in the middle of a pass.
        fingerprint: Identifies the data and the arguments of the shared stages, except for file names.

    Raises:
        NotDivisibleError: The pipeline cannot be divided.
    """

    def __init__(self, dataset: tf.data.Dataset, has_rounds: bool) -> None:
        try:
            self._graph = graph = dataset_graphs.graph_of(dataset)
        except (tf.errors.OpError, ValueError, TypeError) as error:
            raise NotDivisibleError(
                f"the pipeline cannot be serialized ({str(error).splitlines()[0]})"
            ) from None
        self._nodes = {node.name: node for node in graph.node}
        self._library = {function.signature.name: function for function in graph.library.function}
        chain = [node for node in graph.node if node.op == "_Retval"]
        while (bottom := self._nodes[chain[-1].input[0]]).op.startswith(_DIVISIBLE):
            chain.append(bottom)
        own = chain[: self._num_own(chain)]
        names = reachable([own[-1].input[0]], lambda name: map(_node_name, self._nodes[name].input))
        shared = [self._nodes[name] for name in names]
        repeats = [node for node in chain if node.op == "RepeatDataset"]
        counts = [max(-1, int(self._constant(node.input[1]))) for node in repeats]
        self.operation_types, self.num_bytes = self._types(graph.node), graph.ByteSize()
        self._check(dataset, own, shared, bottom)
        self.is_endless = -1 in counts or _is_endless(dataset)
        if self.is_endless and not (has_rounds and -1 in counts):
            if any(node.op.startswith((*_DROPPING, *_EXPANDING)) for node in own):
                raise NotDivisibleError(
                    "the data is endless and workers may keep different numbers of examples, which would change "
                    "their distribution. Remove `repeat`, and let `fit` read the data once per epoch"
                )
        self.has_cache = any(node.op == "CacheDataset" for node in own)
        self.reopens_stages = any("Repeat" in node.op or "Concatenate" in node.op for node in graph.node)
        self.fingerprint = self._fingerprint(shared, compat.reads_files(dataset))
        self.num_rounds = 1
        if has_rounds:
            self.num_rounds = -1 if -1 in counts and all(counts) else math.prod(counts)
            for node in repeats:
                self._set_input(node, 1, 1)
        self._pin(shared)
        self._own = [node.name for node in own]
        self._own_functions = self._function_names(own)
        self._insert_shard(own)
        seeding.keep_order(graph)

    def order(self, num_workers: int, worker: int, base: int) -> SeededGraph:
        """Returns a worker's shard. All workers must pass the same `base`, from which missing seeds are derived."""
        graph = tf.compat.v1.GraphDef()
        graph.CopyFrom(self._graph)
        nodes = {node.name: node for node in graph.node}
        _set_constant(nodes[f"{MARKER}/1"], num_workers)
        _set_constant(nodes[f"{MARKER}/2"], worker)
        # With equal seeds, neighboring examples would meet in every step and get the same augmentation.
        for node in (nodes[name] for name in self._own):
            if node.op == "ShuffleDatasetV3":
                seed, seed2 = (int(self._constant(name)) for name in node.input[2:4])
                _set_input(graph, node, 2, seed if seed or seed2 else base + 1)
                _set_input(graph, node, 3, seed2 + worker)
        for function in graph.library.function:
            for node in function.node_def if function.signature.name in self._own_functions else ():
                if "seed2" in node.attr and not compat.is_unseeded_random(node):
                    node.attr["seed2"].i += worker
        return SeededGraph(graph, base, self._own_functions, worker)

    def _num_own(self, chain: Sequence[Node]) -> int:
        """Shares readers and leading shuffles, so that shards are of equal size and change with each pass."""
        count = 1
        for index, node in enumerate(chain[1:], 1):
            if node.op.startswith(_EXPANDING) and not costs.has_expensive(self._types(chain[index:])):
                break
            if not node.op.startswith(_ONLY_ORDER):
                count = index + 1
        return count

    def _check(self, dataset: tf.data.Dataset, own: list[Node], shared: list[Node], bottom: Node) -> None:
        shared_types, kinds = self._types(shared), self.operation_types
        if "GeneratorDataset" in kinds or any(kind.endswith("PyFunc") for kind in shared_types):
            raise NotDivisibleError(
                "Python code generates the examples, perhaps in another order on each worker. Load them in a `map` "
                "over indices"
            )
        if any(kind.startswith("DataService") for kind in shared_types):
            raise NotDivisibleError("the tf.data service gives each reader a different order")
        if shuffle_races.has_race(dataset):
            raise NotDivisibleError(shuffle_races.DESCRIPTION)
        if costs.has_expensive(shared_types) and not costs.has_expensive(self._types(own)):
            raise NotDivisibleError(
                f"{messages.stage(bottom.op)} needs every example. Move it before the expensive stages"
            )
        # Tokenizers fill a mutable table as their own cache.
        has_table = any(kind.startswith("Mutable") for kind in kinds) and "LookupTableInsertV2" not in kinds
        if has_table or "VarHandleOp" in kinds:
            raise NotDivisibleError(
                "the pipeline reads a variable or a mutable table, whose changes the shards would miss. Move random "
                "layers into the model, or use `tf.image` and `tf.random`"
            )
        if any(map(compat.cache_file, compat.dataset_nodes(dataset))):
            raise NotDivisibleError("`cache` writes a file, which would hold only one shard. Cache in memory")
        bodies = [self._library[name].node_def for name in self._function_names(own)]
        if any(map(_drops_remainder, bodies)) or _drops_remainder(own, self._graph.node):
            raise NotDivisibleError("every worker would drop its own partial batch. Remove `drop_remainder`")

    def _pin(self, shared: Iterable[Node]) -> None:
        """Removes what could give the workers different orders below the `shard`."""
        for node in shared:
            if node.op.startswith(_INTERLEAVES):
                position = 1 + len(node.attr["Targuments"].list.type)
                if (
                    self._constant(node.input[position]) == tf.data.AUTOTUNE
                ):  # Depends on the number of cores.
                    self._set_input(node, position, _CYCLE_LENGTH)
            # One worker's cache may be complete while another's is refilled, which must not change the shards.
            for name in ("reshuffle_each_iteration", "rerandomize_each_iteration"):
                if self.has_cache and name in node.attr:
                    node.attr[name].b = False

    def _insert_shard(self, own: Sequence[Node]) -> None:
        source = self._nodes[own[-1].input[0]]
        if "output_shapes" not in source.attr:
            raise NotDivisibleError(
                f"the elements of {messages.stage(source.op)} are unknown. Add `prefetch(1)` after it"
            )
        # An error within the elements that `shard` skips would make it lose count.
        ignores_errors = any(node.op == "IgnoreErrorsDataset" for node in own)
        for op in ["IgnoreErrorsDataset"] * ignores_errors + ["ShardDataset"]:
            added = self._graph.node.add(name=f"{MARKER}/{op}", op=op, input=[own[-1].input[0]])
            added.attr["output_shapes"].CopyFrom(source.attr["output_shapes"])
            types = "Toutput_types" if "Toutput_types" in source.attr else "output_types"
            added.attr["output_types"].CopyFrom(source.attr[types])
            own[-1].input[0] = added.name
        for position in (1, 2):
            added.input.append(self._graph.node.add(name=f"{MARKER}/{position}", op="Const").name)
        for node in own:
            if node.op == "AssertCardinalityDataset":  # It counts the examples of all workers.
                node.op = "TakeDataset"
                self._set_input(node, 1, -1)

    def _fingerprint(self, shared: Sequence[Node], reads_files: bool) -> str:
        ignored = (tf.resource, tf.variant, *[tf.string] * reads_files)
        inputs = [
            self._nodes[_node_name(name)] for node in shared if "Dataset" in node.op for name in node.input
        ]
        tensors = [node.attr["value"].tensor for node in inputs if node.op == "Const"]
        parts = [one.SerializeToString() for one in tensors if tf.as_dtype(one.dtype) not in ignored]
        return fingerprints.of_bytes(b"".join(parts))

    def _function_names(self, nodes: Iterable[Node]) -> list[str]:
        def called(some: Iterable[Node]) -> list[str]:
            return [name for node in some for name in compat.function_names(node)]

        return reachable(called(nodes), lambda name: called(self._library[name].node_def))

    def _types(self, nodes: Sequence[Node]) -> set[str]:
        bodies = (self._library[name].node_def for name in self._function_names(nodes))
        return set(map(compat.node_type, itertools.chain(nodes, *bodies)))

    def _constant(self, name: str) -> Any:
        return tf.make_ndarray(self._nodes[name].attr["value"].tensor)

    def _set_input(self, node: Node, position: int, value: int) -> None:
        _set_input(self._graph, node, position, value)


def _node_name(input_name: str) -> str:
    return input_name.lstrip("^").partition(":")[0]


def _set_constant(node: Node, value: int) -> None:
    node.attr["dtype"].type = tf.int64.as_datatype_enum
    node.attr["value"].tensor.CopyFrom(tf.make_tensor_proto(value, tf.int64))


def _set_input(graph: tf.compat.v1.GraphDef, node: Node, position: int, value: int) -> None:
    constant = graph.node.add(name=f"{node.name}/input_{position}", op="Const")
    _set_constant(constant, value)
    node.input[position] = constant.name


def _drops_remainder(stages: Sequence[Node], scope: Sequence[Node] = ()) -> bool:
    nodes = {node.name: node for node in scope or stages}
    flags = [[name for name in one.input if name[0] != "^"][-1] for one in stages if one.op in _BATCHING]
    constants = (nodes.get(_node_name(name)) for name in flags)
    return any(
        one is None or one.op != "Const" or tf.make_ndarray(one.attr["value"].tensor) for one in constants
    )


def _is_endless(stage: tf.data.Dataset) -> bool:
    """Looks below stages such as `filter`, whose length is unknown."""
    while (length := int(stage.cardinality())) == tf.data.UNKNOWN_CARDINALITY:
        inputs = compat.reader_inputs(stage)
        if len(inputs) != 1:
            return bool(inputs) and all(map(_is_endless, inputs))
        stage = inputs[0]
    return length == tf.data.INFINITE_CARDINALITY
