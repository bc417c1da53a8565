"""Which steps of a `tf.data` pipeline draw random numbers, and from which seeds?"""

from __future__ import annotations

import tensorflow as tf
from absl import logging
from tensorflow.python.ops import gen_dataset_ops

from tfdist_ext._src.base.compat.datasets import (
    VariantDataset,
    captures_datasets,
    dataset_functions,
    dataset_nodes,
    dataset_type_name,
    dataset_variant,
    reader_inputs,
    serialized_graph,
)


def is_unseeded_random(node_def) -> bool:
    """Returns True for an operation that draws random numbers without a seed."""
    return (
        "seed" in node_def.attr
        and "seed2" in node_def.attr
        and node_def.attr["seed"].i == node_def.attr["seed2"].i == 0
    )


# Where a dataset has its two seeds among its inputs.
_SEED_INPUTS = {
    "ShuffleDataset": 2,
    "ShuffleDatasetV3": 2,
    "ShuffleAndRepeatDataset": 2,
    "ShuffleAndRepeatDatasetV2": 2,
    "RandomDataset": 0,
    "RandomDatasetV2": 0,
}


def seed_inputs(operation: str) -> int | None:
    """Returns where an operation that makes a dataset has the first of its two seeds, or None where it has none."""
    return _SEED_INPUTS.get(operation)


def shuffle_of_nothing(seeds: list[int], reshuffles: bool) -> tf.data.Dataset:
    """Returns an empty dataset whose shuffle draws an order from these very seeds each time it is opened."""
    variant = gen_dataset_ops.shuffle_dataset_v3(
        dataset_variant(tf.data.Dataset.range(0)),
        buffer_size=1,
        seed=seeds[0],
        seed2=seeds[1],
        seed_generator=gen_dataset_ops.dummy_seed_generator(),
        reshuffle_each_iteration=reshuffles,
        output_types=[tf.int64],
        output_shapes=[tf.TensorShape([])],
    )
    return VariantDataset(variant, tf.TensorSpec([], tf.int64))


def seed_generator_of(shuffle):
    """Returns the handle of the generator that `shuffle_of_nothing` made, as a TensorProto."""
    graph = tf.compat.v1.GraphDef.FromString(serialized_graph(shuffle).numpy())
    (handle,) = (
        n.attr["value"].tensor for n in graph.node if n.attr["dtype"].type == tf.resource.as_datatype_enum
    )
    return handle


def _is_unseeded_dataset(op) -> bool:
    first = _SEED_INPUTS.get(op.type)
    return first is not None and all(tf.get_static_value(seed) == 0 for seed in op.inputs[first : first + 2])


def unseeded_steps(dataset) -> list[str]:
    """Returns the types of the steps of a pipeline that draw random numbers without a seed."""

    def draws(node) -> bool:
        seed = getattr(node, "_seed", None)
        if seed is not None and int(seed) == 0 and int(getattr(node, "_seed2", 0)) == 0:
            return True
        graphs = [function.graph for function in dataset_functions(node)]
        operations = [op for graph in graphs for op in graph.get_operations()]
        return any(is_unseeded_random(op.node_def) or _is_unseeded_dataset(op) for op in operations)

    found = [dataset_type_name(node) for node in dataset_nodes(dataset, reader_inputs) if draws(node)]
    return found or _hidden_unseeded_steps(dataset)


def _hidden_unseeded_steps(dataset) -> list[str]:
    """Returns those of the datasets to which functions refer, which only the graph shows."""
    if not any(captures_datasets(node) for node in dataset_nodes(dataset)):
        return []
    try:
        graph = tf.compat.v1.GraphDef.FromString(serialized_graph(dataset).numpy())
    except (tf.errors.OpError, ValueError, TypeError) as error:
        logging.log_first_n(
            logging.WARNING,
            "A function of the input pipeline uses another dataset, which cannot be checked for unseeded shuffles "
            "(%s). Give each a seed, or workers and resumed runs may read different examples.",
            *(1, type(error).__name__),
        )
        return []
    constants = {node.name: node for node in graph.node}
    functions = {function.signature.name: function for function in graph.library.function}
    return [
        node.op
        for node in graph.node
        if has_no_seed(node, constants) or any(_draws_without_a_seed(f) for f in _called_by(node, functions))
    ]


def _called_by(node, functions: dict) -> list:
    """Returns the functions of a graph that a node of it calls, and those that these call."""
    found, pending = {}, [node]
    while pending:
        for attribute in pending.pop().attr.values():
            name = attribute.func.name
            if name in functions and name not in found:
                found[name] = functions[name]
                pending.extend(functions[name].node_def)
    return list(found.values())


def _draws_without_a_seed(function) -> bool:
    constants = {node.name: node for node in function.node_def}
    return any(is_unseeded_random(node) or has_no_seed(node, constants) for node in function.node_def)


def has_no_seed(node, constants) -> bool:
    """Whether an operation that makes a dataset draws without a seed.

    Args:
        node: Its NodeDef.
        constants: Nodes of the same graph or function by name.
    """
    first = _SEED_INPUTS.get(node.op)
    if first is None:
        return False
    seeds = [constants.get(name.partition(":")[0]) for name in node.input[first : first + 2]]
    return all(
        seed is not None and seed.op == "Const" and tf.make_ndarray(seed.attr["value"].tensor) == 0
        for seed in seeds
    )
