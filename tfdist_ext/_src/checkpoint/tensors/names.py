"""Defines the names by which the variables of a checkpoint and of a program are matched.

A name lists the layers from the model down to a variable, such as `("tower", "~dense_3", "kernel")`. The prefix `~`
marks a component that Keras generated: its class counts, but its number depends on what the process built before.
"""

from __future__ import annotations

import collections
import functools
import re
from collections.abc import Collection, Iterable, Mapping

Name = tuple[str, ...]

GENERATED = "~"
METRICS = "(metrics)"
SEED_STATE = "seed_generator_state"
_CONTAINERS = ("~functional", "~sequential")
_NUMBER = re.compile(r"_\d+(?=$|_loss$|_preprocessor$)")
# `Bidirectional`, the losses of outputs and `FeatureSpace` derive names from generated ones.
_DERIVED = re.compile(r"^(forward|backward)_|_loss$")
_FEATURE = re.compile(r"(float|integer|string)_[a-z]+_preprocessor")


def component(name: str, classes: Collection[str], parents: Iterable[str] = ()) -> str:
    """Returns the component for the name of a Keras object.

    Args:
        name: The object's name.
        classes: The names that Keras would generate for it, without a number.
        parents: The generated names of the enclosing layers, from which `name` may be derived.

    Example:
        >>> component("dense_3", ["dense"]), component("head_3", ["dense"])
        ('~dense_3', 'head_3')
        >>> component("block_2_gate", ["dense"], ["block_2"])
        'block_gate'
    """
    stem = _NUMBER.sub("", name)
    if stem in classes or _DERIVED.sub("", stem) in classes or _FEATURE.fullmatch(stem):
        return GENERATED + name
    for parent in parents:
        if name != parent:
            name = f"_{name}_".replace(f"_{parent}_", f"_{_NUMBER.sub('', parent)}_")[1:-1]
    return name


def of_path(path: str, classes: Collection[str]) -> Name:
    """Returns the name for a Keras variable's `path`, which omits some enclosing layers and all classes."""
    name: list[str] = []
    for part in path.split("/"):
        name.append(component(part, classes, [parent[1:] for parent in name if is_generated(parent)]))
    return tuple(name)


def is_generated(part: str) -> bool:
    """Returns whether Keras generated a component."""
    return part.startswith(GENERATED)


@functools.lru_cache(maxsize=1 << 16)
def identity(name: Name) -> Name:
    """Returns what two runs of a program agree on: the name without generated numbers and unnamed models."""
    parts = (_NUMBER.sub("", part) if is_generated(part) else part for part in name)
    return tuple(part for part in parts if part not in _CONTAINERS)


def explicit(name: Name) -> Name:
    """Returns the components that were not generated."""
    return tuple(part for part in name if not is_generated(part))


def text(name: Name) -> str:
    """Returns a name as users read and write it."""
    return "/".join(part.removeprefix(GENERATED) for part in name)


def groups(names: Mapping[str, Name]) -> dict[Name, list[str]]:
    """Returns the keys of each identity, in order."""
    found = collections.defaultdict(list)
    for key, name in names.items():
        found[identity(name)].append(key)
    return dict(found)


def is_table(name: Name, shape: tuple[int, ...]) -> bool:
    """Returns whether a weight's rows keep their meaning when it is resized, unlike those of a kernel."""
    return len(shape) == 2 and ("embedding" in name[-1] or "table" in name[-1])


def listing(items: Iterable[str], limit: int = 20) -> str:
    """Joins distinct items for a message."""
    distinct = list(dict.fromkeys(items))
    return ", ".join(distinct[:limit]) + (f" and {len(distinct) - limit} more" if distinct[limit:] else "")
