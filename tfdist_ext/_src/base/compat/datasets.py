"""What does a `tf.data` pipeline consist of, and what do its steps do to rows?"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf
from tensorflow.core.framework import dataset_options_pb2
from tensorflow.python.data.ops import dataset_ops, interleave_op
from tensorflow.python.data.util import structure
from tensorflow.python.ops import gen_experimental_dataset_ops

from tfdist_ext._src.base.compat import patches

VariantDataset: Any = dataset_ops._VariantDataset
dataset_from_graph = gen_experimental_dataset_ops.dataset_from_graph
auto_shard_dataset = gen_experimental_dataset_ops.auto_shard_dataset


def serialized_graph(dataset) -> tf.Tensor:
    """Returns the scalar string tensor of the dataset's serialized GraphDef, random state ignored."""
    return dataset._as_serialized_graph(external_state_policy=tf.data.experimental.ExternalStatePolicy.IGNORE)


def next_element(iterator):
    """Returns the next element of an iterator, wherever that is.

    `iterator.get_next()` takes an executor of its own, which at the end of the data is deleted with an error, and
    says so.

    Raises:
        tf.errors.OutOfRangeError: There is none.
    """
    flat = tf.raw_ops.IteratorGetNext(
        iterator=iterator._iterator_resource,
        output_types=iterator._flat_output_types,
        output_shapes=iterator._flat_output_shapes,
    )
    return structure.from_compatible_tensor_list(iterator._element_spec, flat)


def dataset_inputs(dataset) -> list:
    """Returns the datasets that `dataset` reads from."""
    return list(dataset._inputs())


def reader_inputs(node: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the inputs of a dataset, including the dataset of file names that some readers do not report."""
    names = getattr(node, "_filenames", None)
    return [names] if isinstance(names, tf.data.Dataset) else dataset_inputs(node)


def dataset_functions(dataset) -> list:
    """Returns the traced functions (objects with `.graph`) that `dataset` calls."""
    return [wrapped.function for wrapped in dataset._functions()]


def dataset_nodes(
    dataset: tf.data.Dataset, inputs_of: Callable[[tf.data.Dataset], list[tf.data.Dataset]] = dataset_inputs
) -> Iterator[Any]:
    """Yields a dataset and all that it reads from according to `inputs_of`, each once."""
    pending, seen = [dataset], set()
    while pending:
        node = pending.pop()
        if id(node) not in seen:
            seen.add(id(node))
            yield node
            pending.extend(inputs_of(node))


def steps_with_readers(dataset) -> Iterator[tuple[Any, tuple[str, ...]]]:
    """Yields each step of a pipeline with the types of the steps that it is read by, once for each way to it."""
    pending: list[tuple[Any, tuple[str, ...]]] = [(dataset, ())]
    while pending:
        node, readers = pending.pop()
        yield node, readers
        pending += [(source, (*readers, dataset_type_name(node))) for source in reader_inputs(node)]


def differs_by_pass(node) -> bool:
    """Whether a step by itself does something else each time its dataset is opened."""
    if getattr(node, "_rerandomize", None) or draws_while_it_is_read(node):
        return True
    # TensorFlow Datasets passes None, which selects the operation's default, True.
    reshuffles = getattr(node, "_reshuffle_each_iteration", False)
    return getattr(node, "_seed", None) is not None and (reshuffles is None or bool(reshuffles))


def draws_while_it_is_read(node) -> bool:
    """Whether a step draws a new order not only when it is opened."""
    return dataset_type_name(node) == "_ShuffleAndRepeatDataset"


def captures_datasets(node) -> bool:
    """Whether functions of a step refer to whole datasets, which nobody sees among its inputs."""
    return any(
        tensor.dtype == tf.variant
        for function in dataset_functions(node)
        for tensor in function.graph.external_captures
    )


def _remembering_its_order(original):
    """Has a parallel interleave keep its `deterministic`, as a parallel map does."""

    def initialize(self, *args, **kwargs):
        value = inspect.signature(original).bind(self, *args, **kwargs).arguments.get("deterministic")
        self._deterministic = "default" if value is None else str(bool(value)).lower()
        original(self, *args, **kwargs)

    return initialize


patches.replace(interleave_op._ParallelInterleaveDataset, "__init__", _remembering_its_order)


def _deterministic(node: tf.data.Dataset) -> str | None:
    """Returns the `deterministic` attribute of a parallel stage: "true", "false" or "default"; None for others."""
    if isinstance(node, interleave_op._ParallelInterleaveDataset) and not hasattr(node, "_deterministic"):
        # It was created before the patch, so only its graph has the argument. Not every graph can be serialized.
        node._deterministic = "default"
        with contextlib.suppress(tf.errors.OpError, TypeError), tf.init_scope():
            stages = tf.compat.v1.GraphDef.FromString(serialized_graph(node).numpy()).node
            results = {
                name.split(":")[0] for stage in stages if stage.op == "_Retval" for name in stage.input
            }
            for stage in stages:
                if stage.name in results:
                    node._deterministic = stage.attr["deterministic"].s.decode()
    return getattr(node, "_deterministic", None)


def ordered_options(serialized: bytes) -> bytes:
    """Returns serialized options of a dataset with `deterministic=True`, where they say otherwise."""
    options = dataset_options_pb2.Options.FromString(serialized)
    if options.WhichOneof("optional_deterministic") and not options.deterministic:
        options.deterministic = True
    return options.SerializeToString()


def is_unordered(stage: tf.data.Dataset, is_default_ordered: bool) -> bool:
    """Returns whether a parallel stage may reorder elements, given the `deterministic` option of its pipeline."""
    return _deterministic(stage) in (("false",) if is_default_ordered else ("false", "default"))


def unordered_steps(dataset) -> list[str]:
    """Returns the types of the steps, also of datasets that functions make, that may give elements in any order."""
    is_default_ordered = dataset.options().deterministic is not False
    steps = []
    for node in dataset_nodes(dataset, reader_inputs):
        if is_unordered(node, is_default_ordered):
            steps.append(dataset_type_name(node))
        for function in dataset_functions(node):
            definition = function.graph.as_graph_def(add_shapes=False)
            inner = [*definition.node, *(n for f in definition.library.function for n in f.node_def)]
            steps += [n.op for n in inner if n.attr["deterministic"].s == b"false" or n.attr["sloppy"].b]
    return steps


def cache_file(node) -> str:
    """Returns the file in which a step of a pipeline keeps what it has read; empty where it has none."""
    name = getattr(node, "_filename", None) if "CacheDataset" in dataset_type_name(node) else None
    return "" if name is None else bytes(tf.get_static_value(name) or b"").decode()


def drops_remainder(node) -> bool:
    """Whether a step of a pipeline leaves out a last batch that is not full."""
    return bool(tf.get_static_value(getattr(node, "_drop_remainder", False)))


def dataset_variables(dataset) -> Iterator[tuple[str, Any]]:
    """Yields the variables that functions of a pipeline read, each once, with the type of the step.

    They are in the order of first use. That of `graph.variables` depends on addresses, so it differs by process.
    """
    found = set()
    for node in dataset_nodes(dataset):
        for function in dataset_functions(node):
            places = {id(tensor): place for place, tensor in enumerate(function.captured_inputs)}
            for variable in sorted(function.graph.variables, key=lambda one: _place(one, places)):
                if id(variable) not in found:
                    found.add(id(variable))
                    yield dataset_type_name(node).removeprefix("_"), variable


def _place(variable: Any, places: dict[int, int]) -> tuple[int, str]:
    # A distributed variable is captured through one of its components.
    parts = getattr(variable, "_values", None) or [variable]
    handles = (getattr(part, "_handle", None) for part in parts)
    return min(places.get(id(handle), len(places)) for handle in handles), variable.name


def dataset_variant(dataset) -> tf.Tensor:
    """Returns the variant tensor of a dataset."""
    return dataset._variant_tensor


def move_to_current_job(dataset: tf.data.Dataset) -> None:
    """Makes the stages of a dataset that were created before connecting to a cluster usable again.

    Connecting renames the local job, and TensorFlow places iterators and options on the device of their stage.
    """
    if not (host := tf.config.list_logical_devices("CPU")[0].name).startswith("/job:"):
        return
    for node in dataset_nodes(dataset):
        if node._variant_tensor.device.startswith("/job:localhost/"):
            with tf.device(host):
                node._variant_tensor_attr = tf.raw_ops.Identity(input=node._variant_tensor)


def dataset_type_name(dataset) -> str:
    """Returns the class name of a dataset node, for instance `TFRecordDatasetV2`."""
    return type(dataset).__name__


def batches_before_repeat(dataset) -> float | None:
    """Returns how many batches of a dataset that repeats its rows hold all of them once; None where nobody can say."""
    rows_a_batch, node = 1, dataset
    while (kind := dataset_type_name(node).lstrip("_")) in _BATCHES + _KEEPS_NUMBER:
        if kind in _BATCHES:
            rows_a_batch *= int(tf.get_static_value(node._batch_size) or 0)
        (node,) = dataset_inputs(node)
    if kind != "RepeatDataset" or not rows_a_batch:
        return None
    count = int(dataset_inputs(node)[0].cardinality())
    return count / rows_a_batch if count > 0 else None


_BATCHES = ("BatchDataset", "ParallelBatchDataset")
_KEEPS_NUMBER = ("MapDataset", "ParallelMapDataset", "PrefetchDataset", "ShuffleDataset", "OptionsDataset")


def zips_batch_sizes(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline ends by zipping batches of different sizes."""
    pending, sizes = [dataset], set()
    while pending:
        node = pending.pop()
        kind = dataset_type_name(node).lstrip("_")
        if kind in (*_BATCHES, "PaddedBatchDataset"):
            sizes.add(int(tf.get_static_value(node._batch_size) or 0))
        elif kind in (*_KEEPS_NUMBER, "ZipDataset", "RepeatDataset", "TakeDataset", "CacheDataset"):
            pending += dataset_inputs(node)
    return len(sizes) > 1
