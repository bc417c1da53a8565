"""Pairs the objects of a `tf.train.Checkpoint` with those of a program by following equally named edges."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from tfdist_ext._src.base.compat import GraphEdges
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.checkpoint.tensors import names
from tfdist_ext._src.checkpoint.tensors.contents import Contents

Pair = tuple[int, int]  # A saved node, and a node of the program.


class Graph:
    """An index of a `TrackableObjectGraph`.

    Attributes:
        edges: For each node, its children by name.
        optimizers: The nodes of Keras optimizers.
        keys: The checkpoint key of each node that has a value.
        names: The name that TensorFlow gave to each value, by key.
    """

    def __init__(self, proto: Any):
        self.proto = proto
        self.edges = [{edge.local_name: edge.node_id for edge in node.children} for node in proto.nodes]
        marks = {GraphEdges.OPTIMIZER_VARIABLES, GraphEdges.TRAINED_VARIABLES}
        self.optimizers = {node for node, edges in enumerate(self.edges) if marks <= edges.keys()}
        self.keys = {
            n: one.checkpoint_key for n, node in enumerate(proto.nodes) for one in node.attributes[:1]
        }
        self.names = {one.checkpoint_key: one.full_name for node in proto.nodes for one in node.attributes}

    def below(self, starts: Iterable[int], without: Collection[int] = ()) -> set[str]:
        """Returns the keys of the values below some nodes, on paths that avoid others."""
        nodes = reachable(
            starts, lambda node: [one for one in self.edges[node].values() if one not in without]
        )
        return {one.checkpoint_key for node in nodes for one in self.proto.nodes[node].attributes}

    def items(self, node: int, attribute: str) -> dict[str, str]:
        """Returns the keys of the values in a list of a node, by index."""
        edges = self.edges[self.edges[node][attribute]]
        return {index: self.keys[child] for index, child in edges.items() if child in self.keys}

    def paths(self) -> dict[str, str]:
        """Returns the Keras path of each value as far as it is known, possibly with underscores for slashes.

        TensorFlow's name for a weight that was built lazily can lack its layer, but the names of its slots have it.
        """
        found = dict(self.names)
        for node in self.optimizers:
            trained = self.items(node, GraphEdges.TRAINED_VARIABLES)
            for attribute in self.edges[node].keys() - {GraphEdges.OPTIMIZER_VARIABLES}:
                for index, slot in self.items(node, attribute).items():
                    last = self.names.get(trained.get(index, ""), "").rpartition("/")[2]
                    if last and (stem := self.names[slot].rpartition("/")[2].rpartition(f"_{last}_")[0]):
                        found[trained[index]] = f"{stem}/{last}"
        return found


def walk(
    saved: Graph, here: Graph, starts: Iterable[Pair], *, optimizers: bool = True, lists: bool = True
) -> list[Pair]:
    """Returns the pairs of nodes that the same edges lead to, optionally not through optimizers or lists."""

    def children(pair: Pair) -> list[Pair]:
        old = saved.edges[pair[0]]
        return [
            (old[name], node)
            for name, node in here.edges[pair[1]].items()
            if name in old and (optimizers or node not in here.optimizers) and (lists or not name.isdigit())
        ]

    return list(reachable(starts, children))


def values(saved: Graph, here: Graph, pairs: Iterable[Pair]) -> list[tuple[str, str]]:
    """Returns the key in the program and the saved key of each value of paired nodes."""
    return [
        (own.checkpoint_key, stored.checkpoint_key)
        for old, new in pairs
        for own in here.proto.nodes[new].attributes
        for stored in saved.proto.nodes[old].attributes
        if own.name == stored.name
    ]


def model_candidates(saved: Graph, here: Graph, claimed: Collection[str] = ()) -> dict[str, int]:
    """Returns the saved objects that can be the program's model by keyword, except the `claimed` keywords."""
    top, model = saved.edges[0], here.edges[0]["model"]
    for name in (GraphEdges.ROOT, "model"):
        if name in top:
            return {name: top[name]}
    free = {
        name: node
        for name, node in top.items()
        if name not in claimed and node not in saved.optimizers and node not in saved.keys
    }
    similar = {
        name: node
        for name, node in {GraphEdges.ROOT: 0, **free}.items()
        if values(saved, here, walk(saved, here, [(node, model)], optimizers=False))
    }
    return similar or {name: node for name, node in free.items() if saved.below([node])}


def conflicts(saved: Graph, here: Contents, pairs: Collection[tuple[str, str]]) -> list[str]:
    """Describes the results of `values` that contradict each other, or the names of layers and slots."""
    sources, targets, paths = dict(pairs), {source: key for key, source in pairs}, saved.paths()
    found = [
        f"`{here.text(key) or key}` is shared differently, or its optimizer trained other variables"
        for key, source in pairs
        if sources[key] != source or targets[source] != key
    ]
    unconfirmed: dict[str, tuple[str, str]] = {}
    for key, source in sources.items():
        own, stored = here.paths.get(key, ""), f"_{paths[source]}_".replace("/", "_")
        if key in here.slots:
            if not stored.endswith(f"_{re.split('[/_]', own)[-1]}_"):
                found.append(f"the slot `{own}` is `{paths[source]}` in the checkpoint")
        elif key in here.names:
            stored = stored.removesuffix(f"{paths[source].rpartition('/')[2]}_")
            given = [f"_{part}_" for part in names.explicit(here.names[key][:-1]) if part in own.split("/")]
            unconfirmed[key] = next((part for part in given if part not in stored), ""), stored
    return found + _moved(here, {key: one for key, one in unconfirmed.items() if one[0]})


def _moved(here: Contents, unconfirmed: Mapping[str, tuple[str, str]]) -> list[str]:
    """Given a layer name that each saved path lacks, describes those that another of the paths has."""
    others = " ".join(stored for _, stored in unconfirmed.values())
    return [
        f"`{here.text(key)}` was saved at another position"
        for key, (layer, _) in unconfirmed.items()
        if layer in others
    ]
