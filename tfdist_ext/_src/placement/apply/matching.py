"""Transfers a plan to another trace of its function, whose operations differ with shapes and lazily built state."""

from __future__ import annotations

import collections
import re
from collections.abc import Iterable, Mapping

from tfdist_ext._src.placement.graph.operations import OperationGraph

_SUFFIX = re.compile(r"(?:_\d+)+(?=/|$)")


def _by_stem(names: Iterable[str]) -> dict[str, list[str]]:
    """Groups names that differ only in the suffixes that make them unique, in the order of those suffixes."""
    stems = collections.defaultdict(list)
    for name in sorted(names, key=lambda one: [[*map(int, re.findall(r"\d+", p))] for p in one.split("/")]):
        stems[_SUFFIX.sub("", name)].append(name)
    return dict(stems)


def matched_devices(graph: OperationGraph, prefix: str, planned: Mapping[str, str]) -> dict[str, str]:
    """Returns the device of each operation whose name starts with `prefix`, which the plan's names lack.

    An operation without a counterpart in the plan runs where its input is computed, or else where its output is used.

    Raises:
        ValueError: Most of the computation has no counterpart, so the plan belongs to another function.
    """
    names = [name.removeprefix(prefix) for name in graph.operations if name.startswith(prefix)]
    old, new = _by_stem(planned), _by_stem(names)
    computing = [name for name in names if graph.operations[prefix + name].kind not in ("Const", "Identity")]
    unknown = [name for name in computing if _SUFFIX.sub("", name) not in old]
    lost = [stem for stem in old if stem not in new and not stem.startswith("variable ")]
    if 2 * len(unknown) > len(computing) and 2 * len(lost) > len(old):
        raise ValueError(
            f"Argument `plan` must be a plan of this function; it has no entry for the operation {unknown[0]!r}. "
            "Recreate the plan with example arguments of this structure."
        )
    devices = {prefix + name: planned[name] for name in names if name in planned}
    if len(devices) == len(names):
        return devices
    for stem, members in new.items():
        if len(old.get(stem, ())) == len(members):
            devices.update(
                {prefix + name: planned[was] for name, was in zip(members, old[stem], strict=True)}
            )
    devices.update({name: one.pinned for name, one in graph.operations.items() if one.pinned})
    for name in graph.operations:
        inputs = [edge for edge in graph.incoming(name) if edge.producer in devices and not edge.is_control]
        if inputs:
            devices.setdefault(name, devices[max(inputs, key=lambda edge: len(edge.shape or ())).producer])
    for name in reversed(graph.operations):
        users = (devices[edge.consumer] for edge in graph.outgoing(name))
        devices.setdefault(name, next(users, None) or next(iter(planned.values())))
    return {prefix + name: devices[graph.groups[graph.group_of(prefix + name)][0]] for name in names}
