"""Describes the values of a checkpoint or of a program, so that the two can be matched without reading tensors."""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from tfdist_ext._src.base.compat import GraphEdges
from tfdist_ext._src.checkpoint.format.stacks import Stack
from tfdist_ext._src.checkpoint.tensors import names, object_graph, slots
from tfdist_ext._src.checkpoint.tensors.id_maps import MapKeys
from tfdist_ext._src.checkpoint.tensors.names import Name

Spec = tuple[str, tuple[int, ...]]
# Entries of a checkpoint's "paths" that are not keys. They hold JSON, and earlier releases did not write them.
NAMES, VOCABULARIES, LORA_SCALES = ".names", ".vocabularies", ".lora_scales"
STORED_VOCABULARIES = ".stored_vocabularies"


class View(NamedTuple):
    """The part of the tensor `key` that belongs to table number `member`. The tensor is `stack`, or a slot of it."""

    key: str
    stack: Stack
    member: int

    @property
    def table(self) -> str:
        """The name of the table."""
        return self.stack.tables[self.member]

    @property
    def rows(self) -> range:
        """Its rows in the tensor."""
        return range(*self.stack.bounds[self.member : self.member + 2])

    @property
    def is_one_row(self) -> bool:
        """Whether a layer with one table has this value without the first axis."""
        return self.stack.weight == "fallback"


@dataclasses.dataclass(frozen=True)
class Contents:
    """The values of one side.

    Attributes:
        graph: The `TrackableObjectGraph`.
        specs: dtype and shape by key; None where they are unknown before reading.
        paths: The `path` of each Keras variable by key.
        names: Names by key, in the order of the layers.
        maps: The maps of the program's dynamic tables.
        views: The tables of collections. Their keys replace those of their tensors, except in `graph` and `paths`.
    """

    graph: Any
    specs: Mapping[str, Spec | None]
    paths: Mapping[str, str]
    names: Mapping[str, Name]
    maps: Sequence[MapKeys] = ()
    views: Mapping[str, View] = dataclasses.field(default_factory=dict)

    @functools.cached_property
    def tables(self) -> dict[str, dict[str, str]]:
        """For each tensor that has views, their keys by the name of the table."""
        found: dict[str, dict[str, str]] = {}
        for key, view in self.views.items():
            found.setdefault(view.key, {})[view.table] = key
        return found

    def parts(self, keys: Iterable[str]) -> list[str]:
        """Replaces the keys of tensors that have views by those of the views."""
        return [part for key in keys for part in self.tables.get(key, {"": key}).values()]

    def whole(self, key: str) -> str:
        """Returns the key of the tensor that holds a value."""
        return self.views[key].key if key in self.views else key

    @functools.cached_property
    def resizable(self) -> set[str]:
        """The keys of dynamic tables, which can be restored with another number of rows."""
        return {key for one in self.maps for key in (*one.weights, *one.slots)}

    @functools.cached_property
    def optimizers(self) -> list[slots.OptimizerKeys]:
        """The keys of each optimizer. A slot without the rows of its stack counts as one of the first table."""
        found = []
        for one in slots.optimizers_of(self.graph, self.paths):
            by_table = {
                (owner, kind): part
                for (variable, kind), key in one.slots.items()
                for owner, part in zip(self.parts([variable]), self.parts([key]), strict=False)
            }
            found.append(slots.OptimizerKeys(self.parts(one.variables), one.attributes, by_table))
        return found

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
