"""Names the weights of a `tf.train.Checkpoint`, so that a warm start treats it like any other checkpoint."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Collection, Mapping

import keras

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.compat import GraphEdges
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.checkpoint.stock import graphs
from tfdist_ext._src.checkpoint.stock.files import Bundle
from tfdist_ext._src.checkpoint.tensors import names, naming
from tfdist_ext._src.checkpoint.tensors.names import Name
from tfdist_ext._src.checkpoint.tensors.snapshot import VariableList
from tfdist_ext._src.checkpoint.warm.plan import Plan


def plan_for(bundle: Bundle, model: keras.Model, variables: VariableList, rename: Mapping[str, str]) -> Plan:
    """Returns an empty plan. `rename={keyword: ""}` selects one of several saved models.

    Raises:
        CheckpointMismatchError: Several objects could be the model.
    """
    stored, own = variables.beside(bundle.prefix, {})[0], variables.described
    saved, here = graphs.Graph(stored.graph), graphs.Graph(own.graph)
    saved.names = _without_suffixes(saved.names, {one.layer.name for one in variables.layers.values()})
    chosen = {name: node for name, node in saved.edges[0].items() if rename.get(name) == ""}
    candidates = chosen or graphs.model_candidates(saved, here)
    if len(set(candidates.values())) > 1:
        raise errors.CheckpointMismatchError(
            f"Each of {sorted(candidates)} in the `tf.train.Checkpoint` {bundle.path} could be the model, so nothing "
            f"was loaded. Choose one, as in rename={ {min(candidates): ''} }."
        )
    root = next(iter(candidates.values()), 0)
    start = [(root, here.edges[0]["model"])]
    placed = graphs.values(saved, here, graphs.walk(saved, here, start, optimizers=False))
    by_attribute = dict(
        graphs.values(saved, here, graphs.walk(saved, here, start, optimizers=False, lists=False))
    )
    named, layers = _saved_names(saved, root, model.name)

    # Only an optimizer leads to the layers in a list or dictionary.
    key_of = {id(value): key for key, value in variables.objects_by_key().items()}
    trainable, tracked = [key_of[id(one)] for one in model.trainable_variables], dict(placed)
    lists = {tuple(saved.items(node, GraphEdges.TRAINED_VARIABLES).values()) for node in saved.optimizers}
    options = [list(zip(trainable, one, strict=True)) for one in lists if len(one) == len(trainable)]
    options = [one for one in options if not graphs.conflicts(saved, own, placed + one)]
    elsewhere = saved.below([0], saved.optimizers)
    listed = (
        {key: source for key, source in options[0] if source not in elsewhere} if len(options) == 1 else {}
    )

    is_whole = named.keys() <= set(tracked.values()) and {*tracked, *listed} >= set(trainable)
    is_whole = is_whole and not graphs.conflicts(saved, own, placed)
    classes, in_order = naming.known_classes(), []
    for key, source in (tracked | listed).items():
        path, old = own.paths.get(key, ""), saved.names[source]
        is_same = names.identity(names.of_path(path, classes)) == names.identity(names.of_path(old, classes))
        is_placed = is_whole and layers.get(source) in (None, *path.split("/"))
        if key in variables.by_table.names and (key in by_attribute or is_same or is_placed):
            named[source] = own.names[key]
            if key not in by_attribute and not is_same and source not in layers:
                in_order.append(own.text(key))

    # The plan finds the model's optimizer at the same position.
    del stored.graph.nodes[0].children[:]
    stored.graph.nodes[0].children.add(local_name="model", node_id=len(stored.graph.nodes))
    node = stored.graph.nodes.add()
    only = {"optimizer": min(saved.optimizers)} if len(lists) == 1 else {}
    for name, child in (only | saved.edges[root]).items():
        node.children.add(local_name=name, node_id=child)

    lookups = {one.name for one in variables.vocabulary_layers}
    rename = {old: new for old, new in rename.items() if old not in chosen}
    plan = Plan(
        dataclasses.replace(stored, paths=saved.paths(), names=named), variables.by_table, rename, lookups
    )
    reached = here.below([start[0][1]], here.optimizers) | listed.keys()
    untracked = [own.text(key) for key in variables.keys_of(model.weights) if key not in reached]
    views = variables.by_table.views.values()
    stacks = [view.stack.layer for view in views if view.key in tracked]
    for items, text in (
        (
            stacks,
            "A `tf.train.Checkpoint` does not record the tables of a collection, so it has none for {}.",
        ),
        (in_order, "The `tf.train.Checkpoint` has no layer names for {}, so they were matched by position."),
        (
            sorted(map(names.text, lookups)),
            "A `tf.train.Checkpoint` has no vocabularies, so create {} as before.",
        ),
        (untracked, "TensorFlow does not track {}, because they are in a list or dictionary of layers."),
    ):
        plan.warnings += [text.format(names.listing(items))] if items else []
    return plan


def _without_suffixes(paths: Mapping[str, str], known: Collection[str]) -> dict[str, str]:
    """Undoes that tracing renames the layer `dense_1` to `dense_1_1` if `dense` exists. `known` names stay."""
    parts = {part for path in paths.values() for part in path.split("/")}
    original = {f"{part}_1_1": f"{part}_1" for part in parts if f"{part}_1" not in parts}
    return {
        key: "/".join(part if part in known else original.get(part, part) for part in path.split("/"))
        for key, path in paths.items()
    }


def _saved_names(saved: graphs.Graph, root: int, model_name: str) -> tuple[dict[str, Name], dict[str, str]]:
    """Returns by key the names of a model's weights, and the names that users gave to their layers."""
    routes: dict[int, Name] = {root: ()}

    def children(node: int) -> list[int]:
        edges = saved.edges[node].items()
        kept = {
            name: one
            for name, one in edges
            if one not in saved.optimizers and name != GraphEdges.SAVE_COUNTER
        }
        for name, child in kept.items():
            routes.setdefault(child, (*routes[node], name))
        return list(kept.values())[
            ::-1
        ]  # The last is visited first, and names must be in the order of the layers.

    weights = {saved.keys[node]: routes[node] for node in reachable([root], children) if node in saved.keys}
    owners = collections.defaultdict(set)
    for key, route in weights.items():
        owners[saved.names[key].rpartition("/")[0]].add(route[:-1])
    classes, named, layers = naming.known_classes(), {}, {}
    for key, route in weights.items():
        scope, path = saved.names[key].rpartition("/")[0], names.of_path(saved.names[key], classes)
        # A weight that a subclass built in its first call is named after that subclass alone.
        has_layer = len(owners[scope]) == 1 and scope not in ("", model_name)
        if has_layer and not names.is_generated(path[-2]):
            layers[key] = path[-2]
        if has_layer and (key in layers or not all(map(str.isidentifier, route))):
            is_prefixed = len(path) > 2 and GraphEdges.OPERATIONS not in saved.edges[root]
            named[key] = path[is_prefixed:]
        else:
            named[key] = (*route[:-1], path[-1] or route[-1])
    return named, layers
