"""Finds the variable that each optimizer slot belongs to, from an object graph and Keras paths alone."""

from __future__ import annotations

import collections
from collections.abc import Container, Iterator, Mapping
from typing import Any, NamedTuple

from tfdist_ext._src.base.compat import GraphEdges


class OptimizerKeys(NamedTuple):
    """The checkpoint keys of one optimizer.

    Attributes:
        variables: All of its variables. The first one, its step counter, identifies it.
        attributes: Those that it holds directly, by attribute.
        slots: Its slots, by the key of their variable and their kind, such as "momentum".
    """

    variables: list[str]
    attributes: dict[str, str]
    slots: dict[tuple[str, str], str]


def optimizers_of(graph: Any, paths: Mapping[str, str]) -> list[OptimizerKeys]:
    """Returns the Keras optimizers of a `TrackableObjectGraph`, given the paths of its Keras variables by key."""
    found: list[OptimizerKeys] = []
    delegated: dict[str, _Value] = {}
    for number, node in enumerate(graph.nodes):
        if any(edge.local_name == GraphEdges.OPTIMIZER_VARIABLES for edge in node.children):
            lists = {edge.local_name: _values_of(graph, edge.node_id) for edge in node.children}
            own = list(lists.pop(GraphEdges.OPTIMIZER_VARIABLES).values())
            trained = lists.pop(GraphEdges.TRAINED_VARIABLES, None)
            if own and trained is not None:
                attributes = {name: key for name, (key, _) in _values_of(graph, number).items()}
                slots = _slots(own, trained, lists, paths)
                found.append(OptimizerKeys([key for key, _ in own], attributes, slots))
                if GraphEdges.INNER_OPTIMIZERS in lists:
                    delegated |= {value[0]: value for value in trained.values()}
    known = {key for one in found for key in one.variables}
    return [*found, *_inner_optimizers(delegated, known, paths)] if delegated else found


_Value = tuple[str, str]  # The key, and the name that TensorFlow gave to the variable.


def _inner_optimizers(
    trained: dict[str, _Value], known: Container[str], paths: Mapping[str, str]
) -> Iterator[OptimizerKeys]:
    """Yields the optimizers with slots that a `MultiOptimizer` holds. The graph has only their variables."""
    by_owner = collections.defaultdict(list)
    for key in sorted(paths, key=lambda key: (len(key), key)):
        if key not in known and "/" in paths[key]:
            by_owner[paths[key].split("/")[-2]].append(key)
    for keys in by_owner.values():
        counters = [key for key in keys if paths[key].endswith("/iteration")]
        if len(counters) == 1 and (slots := _slots([(key, "") for key in keys], trained, {}, paths)):
            own = [*counters, *(key for key in keys if key not in counters)]
            yield OptimizerKeys(own, {GraphEdges.ITERATIONS: counters[0]}, slots)


def _values_of(graph: Any, number: int) -> dict[str, _Value]:
    return {
        edge.local_name: (attribute.checkpoint_key, attribute.full_name)
        for edge in graph.nodes[number].children
        for attribute in graph.nodes[edge.node_id].attributes[:1]
    }


def _slots(
    own: list[_Value],
    trained: dict[str, _Value],
    lists: dict[str, dict[str, _Value]],
    paths: Mapping[str, str],
) -> dict[tuple[str, str], str]:
    # Keras names a slot "<path of the variable>_<kind>", with underscores for slashes.
    stems = {key: paths.get(key, f"{name}_0").replace("/", "_") for key, name in trained.values()}
    owners: dict[str, tuple[str, str]] = {}
    # Paths need not be unique, so lists that run parallel to the trained variables come first. The graph lacks the
    # items that were appended to a list.
    for attribute, items in lists.items():
        for index in items.keys() & trained.keys():
            slot, variable = items[index][0], trained[index][0]
            name = paths.get(slot, "").rpartition("/")[2]
            if slot in stems:
                continue
            if name.startswith(f"{stems[variable]}_"):
                owners[slot] = variable, name[len(stems[variable]) + 1 :]
            elif len(items) == len(trained):
                owners.setdefault(slot, (variable, attribute))
    variables = collections.defaultdict(list)
    for key, stem in stems.items():
        variables[stem].append(key)
    counts: collections.Counter[str] = collections.Counter()
    for slot, _ in own:
        stem = name = "" if slot in owners else paths.get(slot, "").rpartition("/")[2]
        while stem := stem.rpartition("_")[0]:
            if candidates := variables.get(stem):
                owners[slot] = candidates[counts[name] % len(candidates)], name[len(stem) + 1 :]
                counts[name] += 1
                break
    # Adafactor gives its factors the variable's short name, and creates them just before a regular slot.
    following = ""
    for slot, _ in reversed(own):
        if slot in owners:
            following = owners[slot][0]
        elif following and paths.get(slot, "").rpartition("/")[2] == paths.get(following, "/").split("/")[-1]:
            owners[slot] = following, "factor"
    slots: dict[tuple[str, str], str] = {}
    for slot, (variable, kind) in ((slot, owners[slot]) for slot, _ in own if slot in owners):
        while (variable, kind) in slots:
            kind += "'"
        slots[variable, kind] = slot
    return slots
