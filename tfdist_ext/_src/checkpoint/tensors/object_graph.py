"""Which saved value belongs to which variable of this program, and which has no partner?

Both sides are graphs of objects with named edges, walked together from the root. Pure: works on the descriptions
alone.
"""

from __future__ import annotations

import collections
import copy
import fnmatch
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tfdist_ext._src.base.compat import GraphEdges
from tfdist_ext._src.base.graph_walk import reachable

_BY_INDEX = (GraphEdges.OPTIMIZER_VARIABLES, GraphEdges.TRAINED_VARIABLES, "more", "in_containers")


def matches(name: str, patterns: Sequence[str]) -> bool:
    """Returns True if `name`, or a folder that it is in, matches one of the patterns."""
    parts = name.split("/")
    folders = ["/".join(parts[:length]) for length in range(1, len(parts) + 1)]
    return any(fnmatch.fnmatchcase(folder, pattern) for pattern in patterns for folder in folders)


def keys_of(graph: Any) -> set[str]:
    """Returns the keys of all values of a `TrackableObjectGraph`."""
    return {attribute.checkpoint_key for node in graph.nodes for attribute in node.attributes}


def matched(saved: Any, here: Any) -> dict[str, str]:
    """Returns the key of a checkpoint that is at the position of each key of a program.

    Where several paths lead to a value, attributes take precedence over the lists that number all variables.

    Args:
        saved: `TrackableObjectGraph` of the checkpoint.
        here: `TrackableObjectGraph` of the program.
    """
    keys: dict[str, str] = {}
    seen = set()
    pending, deferred = collections.deque([(0, 0)]), collections.deque[tuple[int, int]]()
    while pending or deferred:
        pair = (pending or deferred).popleft()
        if pair in seen:
            continue
        seen.add(pair)
        old, new = saved.nodes[pair[0]], here.nodes[pair[1]]
        saved_keys = {attribute.name: attribute.checkpoint_key for attribute in old.attributes}
        for attribute in new.attributes:
            if attribute.name in saved_keys:
                keys.setdefault(attribute.checkpoint_key, saved_keys[attribute.name])
        children = {child.local_name: child.node_id for child in old.children}
        for child in new.children:
            if child.local_name in children:
                queue = deferred if child.local_name in _BY_INDEX else pending
                queue.append((children[child.local_name], child.node_id))
    return keys


def with_parts(matched: Mapping[str, str], keys: Collection[str]) -> dict[str, str]:
    """Returns what was matched, by the keys of the tensors.

    A lookup table has one key in the graph of objects and a tensor for each end of it: `table` is `table-keys` and
    `table-values`. The tensor of an `ITERATOR` is `ITERATOR_STATE`.

    Args:
        matched: What `matched` returned.
        keys: Those of all tensors of the program.
    """
    found = {key: saved for key, saved in matched.items() if key in keys}
    for key in keys:
        for owner, separator, part in map(key.rpartition, "-_"):
            if key not in found and owner in matched:
                found[key] = matched[owner] + separator + part
    return found


def short(key: str) -> str:
    """Returns a key without TensorFlow's suffix."""
    return key.removesuffix("/.ATTRIBUTES/VARIABLE_VALUE").replace("/.ATTRIBUTES/", "/")


def children_at(graph: Any, path: str) -> dict[str, int]:
    """Returns the node IDs of the children of the object at a path such as "model/optimizer", by name."""
    children = {child.local_name: child.node_id for child in graph.nodes[0].children}
    for name in filter(None, path.split("/")):
        if name not in children:
            return {}
        children = {child.local_name: child.node_id for child in graph.nodes[children[name]].children}
    return children


def with_save_counter(graph: Any) -> Any:
    """Returns a graph with the object that `tf.train.Checkpoint.restore` creates and expects to find.

    It has no value, so readers that compare values do not see it.
    """
    if GraphEdges.SAVE_COUNTER in children_at(graph, ""):
        return graph
    extended = copy.deepcopy(graph)
    extended.nodes[0].children.add(local_name=GraphEdges.SAVE_COUNTER, node_id=len(graph.nodes))
    extended.nodes.add().has_checkpoint_values.value = True  # Otherwise TensorFlow skips it.
    return extended


def without(graph: Any, paths: Collection[str]) -> Any:
    """Returns a `TrackableObjectGraph` without the values that are reachable only through the given paths."""
    if not paths:
        return graph
    pruned = copy.deepcopy(graph)
    cut = {children_at(graph, parent).get(name) for parent, _, name in (p.rpartition("/") for p in paths)}
    kept = set(reachable([0], lambda number: {child.node_id for child in graph.nodes[number].children} - cut))
    for number, node in enumerate(pruned.nodes):
        if number not in kept:
            node.Clear()
    return pruned
