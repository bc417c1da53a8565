"""Matches the tables of a collection on one side of a warm start with equally named layers on the other."""

from __future__ import annotations

import collections

from tfdist_ext._src.checkpoint.tensors import names
from tfdist_ext._src.checkpoint.tensors.contents import Contents
from tfdist_ext._src.checkpoint.tensors.names import Name

_Layers = dict[Name, dict[str, str]]  # The keys of each layer's weights, by their names.


def paired(saved: Contents, here: Contents) -> tuple[dict[str, str], list[str]]:
    """Returns the saved key for keys of the model, and a warning if a layer is not beside its collection."""
    stored, own, found, moved = _unmatched(saved, here), _unmatched(here, saved), dict[str, str](), []
    for is_beside in (True, False):
        candidates = _by_table(stored, saved, is_beside)
        for (is_view, table), layers in _by_table(own, here, is_beside).items():
            if len(layers) == len(partners := candidates.get((not is_view, table), [])) == 1:
                new, old = own.pop(layers[0]), stored.pop(partners[0])
                found |= {key: old[weight] for weight, key in new.items() if weight in old}
                moved += [] if is_beside else [f"`{names.text(layers[0])}` from `{names.text(partners[0])}`"]
    warning = (
        f"Tables in different parts of the models were matched by name: {names.listing(moved)}. If that is wrong, "
        "pass `rename` or `exclude`."
    )
    return found, [warning] if moved else []


def _unmatched(side: Contents, other: Contents) -> _Layers:
    known = {names.identity(name[:-1]) for name in other.names.values()}
    counts = collections.Counter(side.names.values())
    layers: _Layers = collections.defaultdict(dict)
    for key, name in side.names.items():
        if name[1:] and counts[name] == 1 and names.identity(name[:-1]) not in known:
            layers[name[:-1]][name[-1]] = key
    return {layer: weights for layer, weights in layers.items() if "embeddings" in weights}


def _by_table(layers: _Layers, side: Contents, with_parent: bool) -> dict[tuple[bool, Name], list[Name]]:
    found = collections.defaultdict(list)
    for layer, weights in layers.items():
        is_view = weights["embeddings"] in side.views
        parent = names.identity(layer[: -1 - is_view]) if with_parent else ()
        found[is_view, (*parent, names.text(layer[-1:]))].append(layer)
    return found
