"""Decides which saved value each variable of a program is restored from.

Names decide where both sides have them, and slots follow their variables. The rest goes by position, unless that
contradicts a name.
"""

from __future__ import annotations

import collections
import dataclasses
import os
from collections.abc import Collection, Mapping, Sequence

from tfdist_ext._src.checkpoint.tensors import names, object_graph
from tfdist_ext._src.checkpoint.tensors.contents import Contents, Spec
from tfdist_ext._src.checkpoint.tensors.names import Name


@dataclasses.dataclass(frozen=True)
class ByName:
    """The result of matching names.

    Attributes:
        sources: The saved key for each key of the program.
        shifted: The identities of the layers in which a named sublayer has changed its place; () for the model.
        unsure: Keys in `sources` of indistinguishable unnamed layers that may have moved with the named ones.
    """

    sources: dict[str, str]
    shifted: set[Name]
    unsure: list[str]


def by_table(saved: Contents, here: Contents, places: Mapping[str, str]) -> dict[str, str]:
    """Converts the positions of tensors to those of values. Within a stack, only the name of a table counts."""
    found: dict[str, str] = {}
    for key, source in places.items():
        own, stored = here.tables.get(key, {"": key}), saved.tables.get(source, {"": source})
        found |= {part: stored[table] for table, part in own.items() if table in stored}
    return found


def by_name(saved: Contents, here: Contents, places: Mapping[str, str]) -> ByName:
    """Matches equal identities. Several values of one identity are matched in order, if both sides have as many.

    Args:
        saved: The checkpoint.
        here: The program.
        places: The saved key at the position of each key of the program.
    """
    stored, own = names.groups(saved.names), names.groups(here.names)
    sources: dict[str, str] = {}
    for identity, keys in own.items():
        if len(candidates := stored.get(identity, [])) == len(keys):
            placed = [places.get(key, "") for key in keys]
            sources.update(zip(keys, placed if set(placed) == set(candidates) else candidates, strict=True))
    moved = [names.identity(here.names[key]) for key in sources if places.get(key) != sources[key]]
    if not moved:
        return ByName(sources, set(), [])
    before, now = _indices(saved.names), _indices(here.names)
    layers = {identity[:size] for identity in moved for size in range(1, len(identity) + 1)}
    shifted = {
        layer[:-1]
        for layer in layers
        if not names.is_generated(layer[-1]) and layer != (names.METRICS,) and before[layer] != now[layer]
    }
    signatures: dict[Name, list[object]] = collections.defaultdict(list)
    for key, name in here.names.items():
        signatures[name[:-1]].append((names.identity(name), here.specs.get(key)))
    texts = {owner: str(signature) for owner, signature in signatures.items()}
    unsure = []
    for identity, keys in own.items():
        if len(keys) > 1 and keys[0] in sources and _scope(identity) in shifted:
            twins = collections.Counter(texts[here.names[key][:-1]] for key in keys)
            unsure += [key for key in keys if twins[texts[here.names[key][:-1]]] > 1]
    return ByName(sources, shifted, unsure)


def _indices(named: Mapping[str, Name]) -> dict[Name, int]:
    """Returns the index of each layer and variable among its siblings, by identity."""
    children: dict[Name, dict[Name, int]] = collections.defaultdict(dict)
    found = {}
    for name in named.values():
        for size in range(1, len(name) + 1):
            identity = names.identity(name[:size])
            if identity != names.identity(name[: size - 1]) and identity != (names.METRICS,):
                siblings = children[identity[:-1]]
                found[identity] = siblings.setdefault(name[:size], len(siblings))
    return found


def _scope(identity: Name) -> Name:
    """Returns the layer within which the values of one identity differ."""
    first = next((size for size, part in enumerate(identity) if names.is_generated(part)), None)
    return identity[:-2] if first is None else identity[:first]


@dataclasses.dataclass(frozen=True)
class Matching:
    """How a checkpoint fits a program.

    Attributes:
        sources: The saved key for each key of the program that has one.
        notes: Warnings for the user.
        problem: Why the checkpoint cannot be restored and what to do, or None.
    """

    sources: dict[str, str]
    notes: list[str]
    problem: str | None


def match(
    saved: Contents, here: Contents, skipped: Collection[str] = (), allow_missing: Sequence[str] = ()
) -> Matching:
    """Matches a checkpoint with the program that resumes from it.

    Args:
        saved: The checkpoint.
        here: The program.
        skipped: Paths of objects that are neither compared nor restored.
        allow_missing: Patterns of the keys or names that may be on one side only.
    """
    graphs = [object_graph.without(side.graph, skipped) for side in (saved, here)]
    required, wanted = (
        set(side.parts(object_graph.keys_of(graph)))
        for side, graph in zip((saved, here), graphs, strict=True)
    )
    # The saved names stay complete: a skipped optimizer can be the only path to the weights of a list of layers.
    if skipped:
        here = dataclasses.replace(here, names={k: name for k, name in here.names.items() if k in wanted})
    places = by_table(saved, here, object_graph.matched(*graphs))
    named = by_name(saved, here, places)
    placed = _by_position(saved, here, places, named, [one for one in allow_missing if one != "*"])
    sources = named.sources | placed
    saved_slots = {owner: key for key, owner in saved.slots.items()}
    for key, (optimizer, variable, kind) in here.slots.items():
        source = saved_slots.get((sources.get(optimizer, ""), sources.get(variable, ""), kind))
        if source is not None and key in wanted:
            sources[key] = source

    notes = _position_note(saved, here, named, placed)
    problems: list[str] = []
    for label, side, keys in (
        ("checkpoint", saved, required - set(sources.values())),
        ("program", here, wanted - sources.keys()),
    ):
        for key in sorted(keys):
            spellings = object_graph.short(key), side.text(key), side.paths.get(key, "")
            is_allowed = any(object_graph.matches(one, allow_missing) for one in spellings if one)
            (notes if is_allowed else problems).append(f"only in the {label}: {_described(side, key)}")
    changes = sorted(
        f"{_described(saved, source)}: {change}"
        for key, source in sources.items()
        if (change := spec_change(saved.specs.get(source), here.specs.get(key)))
        if not (key in here.resizable and _has_grown(saved.specs.get(source), here.specs.get(key)))
    )
    changes += [
        f"{_described(saved, source)}: {change}"
        for key, source in sources.items()
        if (change := id_change(saved, source, here, key))
    ]
    return Matching(sources, notes, _problem(changes, problems))


def _by_position(
    saved: Contents, here: Contents, places: Mapping[str, str], named: ByName, new_names: Sequence[str]
) -> dict[str, str]:
    """Matches what names have left. A variable that the user lists in `new_names` has not been renamed."""
    taken = set(named.sources.values())
    left_saved = {part for key, name in saved.names.items() if key not in taken for part in name[:-1]}
    left_here = {part for key, name in here.names.items() if key not in named.sources for part in name[:-1]}
    on_both_sides = set(names.explicit(tuple(left_saved & left_here)))
    found = {}
    for key, source in places.items():
        if key in named.sources or source in taken or (key in here.slots and source in saved.slots):
            continue
        if key in here.names and source in saved.names:
            new, old = names.identity(here.names[key]), names.identity(saved.names[source])
            # A new name in an old place is a rename only if the named layers around it have stayed where they were.
            parent = _scope(new) if new == old else tuple(os.path.commonprefix([new, old]))
            if parent in named.shifted or on_both_sides & (set(new) ^ set(old)):
                continue
            if new != old and object_graph.matches(here.text(key), new_names):
                continue
            taken.add(source)
        found[key] = source
    return found


def _position_note(saved: Contents, here: Contents, named: ByName, placed: Mapping[str, str]) -> list[str]:
    """Returns at most one warning about the values whose position may be misleading."""
    renamed, unsure = [], [names.text(here.names[key][:-1] or here.names[key]) for key in named.unsure]
    counters = {key for optimizer in here.optimizers for key in optimizer.attributes.values()}
    for key, source in placed.items():
        if key in here.names and source in saved.names:
            new, old = here.names[key], saved.names[source]
            if names.explicit(new) != names.explicit(old):
                while new[1:] and old[1:] and names.identity(new[-1:]) == names.identity(old[-1:]):
                    new, old = new[:-1], old[:-1]
                renamed.append(f"`{names.text(new)}` from `{names.text(old)}`")
        elif named.shifted - {(names.METRICS,)} and key not in counters:
            if key.startswith(("model/", "optimizer/", "more/", "in_containers/", "in_objects/")):
                unsure.append(object_graph.short(key))
    parts = []
    if renamed:
        parts.append(f"names differ, so these were restored by position: {names.listing(renamed, 100)}")
    if unsure:
        parts.append(
            f"named layers have moved, but these have no name and were restored in order: {names.listing(unsure)}"
        )
    advice = ". If that is wrong, start a new run with `tfdist_ext.checkpoint.warm_start`"
    return ["; ".join(parts) + advice] if parts else []


def spec_change(saved: Spec | None, here: Spec | None) -> str | None:
    """Describes how dtype and shape differ; returns None if they are equal or unknown."""
    if saved is None or here is None or saved == here:
        return None
    return f"{saved[0]}{list(saved[1])} in the checkpoint, {here[0]}{list(here[1])} in the program"


def id_change(saved: Contents, source: str, here: Contents, key: str) -> str | None:
    """Describes why the rows of a saved table of a collection would belong to other IDs; else returns None."""
    if source not in saved.views:
        return None
    if not saved.views[source].stack.raw_ids:
        return "fixed rows in the checkpoint, raw IDs in the program" if key in here.resizable else None
    if key in here.views and here.views[key].stack.raw_ids:
        return None
    return "saved with 56-bit keys, which only an `EmbeddingCollection` with `raw_ids=True` can load"


def _has_grown(saved: Spec | None, here: Spec | None) -> bool:
    if saved is None or here is None:
        return False
    return saved[0] == here[0] and saved[1][1:] == here[1][1:] and saved[1][:1] < here[1][:1]


def _described(side: Contents, key: str) -> str:
    name = side.paths.get(key) or side.text(key)
    return f"{object_graph.short(key)} ({name})" if name else object_graph.short(key)


def _problem(changes: list[str], missing: list[str]) -> str | None:
    if not changes and not missing:
        return None
    lines = "".join(f"  {line}\n" for line in missing + changes)
    skip = "" if changes else ", or pass `allow_missing=[...]` with patterns of the names to skip"
    return (
        f"{lines}To resume, build the model and the optimizer as they were when it was saved{skip}. To start a "
        "changed model from it, call `tfdist_ext.checkpoint.warm_start(model, directory)` and save to a new directory."
    )
