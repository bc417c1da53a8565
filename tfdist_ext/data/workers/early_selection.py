"""Selects the batches of a parameter-server worker before they are preprocessed."""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext.data import dataset_graphs, example_shards
from tfdist_ext.data.preprocessing import deferral
from tfdist_ext.data.preprocessing.map_function import on_element
from tfdist_ext.data.workers import replay_progress


def graph_of(dataset: tf.data.Dataset, is_shared: bool) -> tf.compat.v1.GraphDef | None:
    """Returns the graph of a pipeline with a `shard` and a `skip` ahead of its preprocessing; None if it has none.

    Args:
        dataset: A serializable pipeline.
        is_shared: Whether several workers divide it, so that remaining work is repeated and worth a warning.
    """
    deferred = deferral.defer(dataset)
    if is_shared:
        deferral.report_obstacle(deferred.obstacle, example_shards.may_help(dataset))
    if not deferred.has_work:
        return None
    # The filter makes the source produce skipped elements normally, as it did for the `map` that was removed.
    raw = deferred.source.filter(on_element(lambda _: True, deferred.source))
    pipeline = deferred.finish(raw.shard(1, 0).skip(0))
    return dataset_graphs.graph_of(pipeline.cache() if deferred.is_cached else pipeline)


def select(num_shards: int, shard: int, position: int, graph: tf.compat.v1.GraphDef) -> None:
    """Sets the arguments of the `shard` and the `skip` in a result of `graph_of`."""
    nodes = {node.name: node for node in graph.node}
    (node,) = (node for node in graph.node if node.op == "_Retval")
    while node.op != "SkipDataset":
        node = nodes[node.input[0]]
    arguments = [*nodes[node.input[0]].input[1:], node.input[1]]
    for name, value in zip(arguments, (num_shards, shard, position), strict=True):
        nodes[name].attr["value"].tensor.CopyFrom(tf.make_tensor_proto(value, tf.int64))
    if position:
        replay_progress.add_to_graph(graph, node, position)
