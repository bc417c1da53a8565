"""Describes the values of a checkpoint or of a program, so that the two can be matched without reading tensors."""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tfdist_ext.checkpoint.tensors import names, object_graph, slots
from tfdist_ext.checkpoint.tensors.id_maps import MapKeys
from tfdist_ext.checkpoint.tensors.names import Name
from tfdist_ext.compat import GraphEdges

Spec = tuple[str, tuple[int, ...]]
# Entries of a checkpoint's "paths" that are not keys. They hold JSON, and earlier releases did not write them.
NAMES, VOCABULARIES, LORA_SCALES = ".names", ".vocabularies", ".lora_scales"
STORED_VOCABULARIES = ".stored_vocabularies"


@dataclasses.dataclass(frozen=True)
class Contents:
    """The values of one side.

    Attributes:
        graph: The `TrackableObjectGraph`.
        specs: dtype and shape by key; None where they are unknown before reading.
        paths: The `path` of each Keras variable by key.
        names: Names by key, in the order of the layers.
        maps: The maps of the program's dynamic tables.
    """

    graph: Any
    specs: Mapping[str, Spec | None]
    paths: Mapping[str, str]
    names: Mapping[str, Name]
    maps: Sequence[MapKeys] = ()

    @functools.cached_property
    def resizable(self) -> set[str]:
        """The keys of dynamic tables, which can be restored with another number of rows."""
        return {key for one in self.maps for key in (*one.weights, *one.slots)}

    @functools.cached_property
    def optimizers(self) -> list[slots.OptimizerKeys]:
        """The keys of each optimizer."""
        return slots.optimizers_of(self.graph, self.paths)

    @functools.cached_property
    def slots(self) -> dict[str, tuple[str, str, str]]:
        """For each slot, the keys of its optimizer and its variable, and its kind."""
        return {
            key: (one.variables[0], *owner) for one in self.optimizers for owner, key in one.slots.items()
        }

    def text(self, key: str) -> str:
        """Returns the name of a value for users, or "" if it has none. A slot's is "<variable>/<kind>"."""
        if key in self.slots:
            _, variable, kind = self.slots[key]
            return f"{self.text(variable) or object_graph.short(variable)}/{kind}"
        return names.text(self.names.get(key, ()))


def comparable(
    saved: Contents, here: Contents, model_name: str, classes: Collection[str]
) -> tuple[Contents, Contents]:
    """Returns both sides with names of the same origin: those that were saved, or else Keras paths.

    Args:
        saved: The checkpoint, without names.
        here: The program.
        model_name: The name of the program's model, with which its paths may begin.
        classes: The names that Keras generates, without numbers.
    """
    if NAMES in saved.paths:
        stored = {key: tuple(name) for key, name in json.loads(saved.paths[NAMES]).items()}
        return dataclasses.replace(saved, names=stored), here
    own = _without_root(_names_from_paths(here, classes), model_name)
    stored, root = _names_from_paths(saved, classes), model_name
    # The model may have had another name. Only a Functional model does not put it before its paths.
    firsts = {
        name[0] for name in stored.values() if name[0] != names.METRICS and name[-1] != names.SEED_STATE
    }
    if len(firsts) == 1 and GraphEdges.OPERATIONS not in object_graph.children_at(saved.graph, "model"):
        if not firsts & {part for name in own.values() for part in name}:
            root = names.text(tuple(firsts))
    return dataclasses.replace(saved, names=_without_root(stored, root)), dataclasses.replace(here, names=own)


def _names_from_paths(side: Contents, classes: Collection[str]) -> dict[str, Name]:
    of_optimizers = {key for optimizer in side.optimizers for key in optimizer.variables} | side.slots.keys()
    metrics = set(object_graph.children_at(side.graph, "metrics").values())
    found = {}
    for number, node in enumerate(side.graph.nodes):
        for key in (attribute.checkpoint_key for attribute in node.attributes):
            if key in side.paths and key not in of_optimizers:
                name = names.of_path(side.paths[key], classes)
                # The rest of a metric's path depends on where it was built.
                found[key] = (names.METRICS, *name[-2:]) if number in metrics else name
    return found


def _without_root(named: Mapping[str, Name], root: str) -> dict[str, Name]:
    return {
        key: name[1:] if name[1:] and names.text(name[:1]) == root else name for key, name in named.items()
    }
