"""Matches a saved model that is now a part of a larger one, or a saved part that is now the whole model."""

from __future__ import annotations

import collections
from collections.abc import Mapping
from typing import NamedTuple

from tfdist_ext._src.checkpoint.tensors import names
from tfdist_ext._src.checkpoint.tensors.contents import Spec
from tfdist_ext._src.checkpoint.tensors.names import Name


class Side(NamedTuple):
    """The names and the types of one side's weights, by key."""

    names: dict[str, Name]
    specs: Mapping[str, Spec | None]


def aligned(saved: Side, here: Side) -> tuple[dict[str, Name], dict[str, Name], str | None]:
    """Returns the names of both sides, changed if more weights match when one is nested in the other, and a warning."""
    options = [(*_nested(saved, here, part), part, "model") for part in _parts(here)]
    for part in _parts(saved):
        inner, outer = _nested(here, saved, part)
        options.append((outer, inner, part, "checkpoint"))
    counts = [_num_matches(option[0], option[1]) for option in options]
    most = max(counts, default=0)
    if most <= _num_matches(saved, here):
        return saved.names, here.names, None
    best = [option for option, count in zip(options, counts, strict=True) if count == most]
    # A layer that only wraps the matching one matches as well.
    best = [
        one
        for one in best
        if not any(one is not other and other[2][: len(one[2])] == one[2] for other in best)
    ]
    (first, second, part, side), *others = best
    text = names.text(part)
    if others:
        listed = names.listing(f"`{names.text(option[2])}`" for option in best)
        rename = {"": text} if side == "model" else {text: ""}
        return (
            saved.names,
            here.names,
            f"In the {side}, {listed} match equally well. Choose one, as in rename={rename}.",
        )
    if side == "model":
        return first.names, second.names, f"The saved model was loaded into `{text}`."
    return first.names, second.names, f"The model was loaded from `{text}` of the saved one."


def _parts(side: Side) -> list[Name]:
    """Returns the layers that have sublayers."""
    return list(
        dict.fromkeys(name[:size] for name in side.names.values() for size in range(1, len(name) - 1))
    )


def _nested(inner: Side, outer: Side, part: Name) -> tuple[Side, Side]:
    """Moves the weights of `inner` that a part of `outer` also has into that part, which gets an explicit name."""
    label = (names.text(part),)
    within = {key: name[len(part) :] for key, name in outer.names.items() if name[: len(part)] == part}
    wanted = names.groups(within)
    moved = {
        key: label + name if names.identity(name) in wanted else name for key, name in inner.names.items()
    }
    renamed = outer.names | {key: label + name for key, name in within.items()}
    return Side(moved, inner.specs), Side(renamed, outer.specs)


def _num_matches(first: Side, second: Side) -> int:
    """Counts the weights that have a partner, in the layers in which all partners fit."""
    groups, layers = names.groups(second.names), collections.defaultdict(list)
    for identity, keys in names.groups(first.names).items():
        if len(partners := groups.get(identity, [])) == len(keys):
            for key, partner in zip(keys, partners, strict=True):
                layers[first.names[key][:-1]].append(
                    _fits(identity, first.specs.get(key), second.specs.get(partner))
                )
    return sum(len(fits) for fits in layers.values() if all(fits))


def _fits(name: Name, first: Spec | None, second: Spec | None) -> bool:
    if first is None or second is None:
        return True
    return first[1] == second[1] or (names.is_table(name, first[1]) and first[1][1:] == second[1][1:])
