"""Presents an `EmbeddingCollection` as a layer per table, so that its tables are matched by name."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from tfdist_ext._src.checkpoint.format.stacks import Stack
from tfdist_ext._src.checkpoint.tensors import names, object_graph
from tfdist_ext._src.checkpoint.tensors.contents import Contents, View
from tfdist_ext._src.checkpoint.tensors.id_maps import MapKeys
from tfdist_ext._src.sharding.members import members_of


def stacks_of(objects: Mapping[str, Any], named: Mapping[str, names.Name]) -> dict[str, Stack]:
    """Describes the weights of collections among the objects of a program, by key."""
    found = {}
    for key, value in objects.items():
        if (members := members_of(value)) is not None:
            layer = names.text(named.get(key, ())[:-2]) or members.layer
            bounds = members.bounds(value.shape[0]).tolist()
            found[key] = Stack(layer, value.name, members.has_keys, list(members.names), bounds)
    return found


def expanded(side: Contents, stacks: Mapping[str, Stack]) -> Contents:
    """Replaces each stack, and each slot with its rows, by a view for each table."""
    if not stacks:
        return side
    owners = {key: key for key in stacks} | {key: owner for key, (_, owner, _) in side.slots.items()}
    views, specs, named = {}, dict(side.specs), dict(side.names)
    for key, owner in owners.items():
        stack, spec = stacks.get(owner), side.specs.get(key)
        if stack is None or spec is None or spec[1][:1] != (stack.bounds[-1],):
            continue
        del specs[key]
        if key == owner and len(named.get(key, ())) < 2:  # No layer of the state owns it.
            named[key] = (stack.layer, "", stack.weight)
        for member, table in enumerate(stack.tables):
            views[part := f"{object_graph.short(key)}/{table}"] = view = View(key, stack, member)
            specs[part] = spec[0], (len(view.rows), *spec[1][1:])[view.is_one_row :]
    side = dataclasses.replace(side, specs=specs, views=views)
    named = {
        part: (*name[:-2], views[part].table, name[-1]) if part in views else name
        for key, name in named.items()
        for part in side.parts([key])
    }
    return dataclasses.replace(side, names=named, maps=list(_maps(side)))


def _maps(side: Contents) -> Iterator[MapKeys]:
    for one in side.maps:
        columns = (side.parts([key]) for key in (one.entries, one.totals, one.rows, *one.slots) if key)
        for member, (entries, totals, *rest) in enumerate(zip(*columns, strict=True)):
            yield MapKeys(one.table, entries, totals, rest[0] if rest else None, rest[1:], member)
