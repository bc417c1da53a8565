"""Creates copies of a pipeline from its serialized graph."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TypeVar

import tensorflow as tf

from tfdist_ext._src.base import compat

_Copy = TypeVar("_Copy")


def graph_of(dataset: tf.data.Dataset) -> tf.compat.v1.GraphDef:
    """Returns the graph of a pipeline. It refers to the seed generators of the original, but not to its caches.

    A copy that shared a memory cache would yield the examples of the original, or leave its own in their place.
    """
    graph = tf.compat.v1.GraphDef.FromString(compat.serialized_graph(dataset).numpy())
    handles = {node.input[2] for node in graph.node if node.op == "CacheDatasetV2"}
    for node in graph.node:
        if node.name in handles:  # TensorFlow creates a new cache if it does not find the named one.
            node.attr["value"].tensor.resource_handle_val[0].name = "tfdist_ext_no_cache"
    return graph


def remembered(dataset: tf.data.Dataset, key: Hashable, create: Callable[[], _Copy]) -> _Copy:
    """Creates a copy once per pipeline and key, so that its caches and pass count outlive a call of `fit`."""
    copies = vars(dataset).setdefault("tfdist_copies", {})
    if key not in copies:
        copies[key] = create()
    return copies[key]
