"""Copies a stage of a `tf.data` pipeline onto other inputs, without tracing its function again.

A copy of the serialized graph would hide the stages from Python, and would have its own variables and tables.
"""

from __future__ import annotations

import copy
import inspect
from collections.abc import Sequence
from typing import Any

import tensorflow as tf
from tensorflow.python.ops import gen_dataset_ops, gen_experimental_dataset_ops

from tfdist_ext._src.base.compat.dataset_stages import is_positional_stage, rebuild_stage, zipped_element
from tfdist_ext._src.base.compat.datasets import dataset_functions, dataset_type_name

# These stages store each argument of their operation in an attribute of the same name.
_OPERATIONS = {
    "_FilterDataset": gen_dataset_ops.filter_dataset,
    "_FlatMapDataset": gen_dataset_ops.flat_map_dataset,
    "_GroupByWindowDataset": gen_experimental_dataset_ops.group_by_window_dataset,
    "_InterleaveDataset": gen_dataset_ops.interleave_dataset,
    "_MapDataset": gen_dataset_ops.map_dataset,
    "_ParallelBatchDataset": gen_dataset_ops.parallel_batch_dataset,
    "_ParallelInterleaveDataset": gen_dataset_ops.parallel_interleave_dataset_v4,
    "_ParallelMapDataset": gen_dataset_ops.parallel_map_dataset_v2,
}


def ordered_stage(stage: Any, inputs: Sequence[Any], seed: int | None = None) -> tf.data.Dataset:
    """Returns a stage on other inputs, with `deterministic=True` and an empty memory cache.

    A shuffle shares the seed generator of the original, unless `seed` is given.

    Raises:
        NotImplementedError: This kind of stage cannot be copied.
    """
    source = inputs[0]
    match name := dataset_type_name(stage):
        case "_ShuffleDataset" if seed is not None:
            return source.shuffle(stage._buffer_size, seed)
        case "_OptionsDataset":
            return source.with_options(stage.options(), name=stage._name)
        case "CacheDataset":
            return source.cache(stage._filename)
        case "_PaddedBatchDataset":
            return source.padded_batch(
                stage._batch_size, stage._padded_shapes, stage._padding_values, stage._drop_remainder
            )
        case "_UnbatchDataset":
            return type(stage)(source)
        case "_RestructuredDataset":
            return type(stage)(source, stage.element_spec)
        case "_ConcatenateDataset":
            return source.concatenate(inputs[1])
        case "_ZipDataset":
            return tf.data.Dataset.zip(zipped_element(stage, list(inputs)))
    if is_positional_stage(stage) or name == "_BatchDataset":
        return rebuild_stage(stage, source)
    if name not in (*_OPERATIONS, "_DenseToRaggedDataset"):
        raise NotImplementedError(name)
    twin = copy.copy(stage)
    twin.__dict__ = {key: value for key, value in vars(stage).items() if "tfdist" not in key}
    twin._input_dataset = source
    if name == "_DenseToRaggedDataset":
        twin._variant_tensor_attr = ordered_stage(stage._mapped_dataset, inputs)._variant_tensor
        return twin
    if name.startswith("_Parallel"):
        twin._deterministic = "true"
    values = {key.removeprefix("_"): value for key, value in vars(twin).items()}
    values |= {"input_dataset": source._variant_tensor, "name": None, **stage._common_args}
    for function in dataset_functions(stage):
        values |= {"f": function, "predicate": function, "other_arguments": function.captured_inputs}
    for key in values.keys() & {"key_func", "reduce_func", "window_size_func"}:
        function = values[key].function
        values |= {key: function, f"{key}_other_arguments": function.captured_inputs}
    parameters = inspect.signature(_OPERATIONS[name]).parameters
    twin._variant_tensor_attr = _OPERATIONS[name](**{key: values[key] for key in parameters if key in values})
    return twin
