"""Divides the operations and variables of a dry run among its layers."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import USES_ONLY_SHAPE, reachable
from tfdist_ext._src.placement.apply import pins
from tfdist_ext._src.placement.apply.owners import GRADIENT_SCOPE, owner_of
from tfdist_ext._src.placement.graph.operations import OperationGraph
from tfdist_ext._src.placement.graph.sizes import bytes_of
from tfdist_ext._src.placement.layers.coarsening import Coarsening, Unit
from tfdist_ext._src.placement.layers.dry_run import DryRun, LayerKey
from tfdist_ext._src.placement.model.devices import HOST, default_device, short_device
from tfdist_ext._src.placement.model.machine import Device

_PASSES_TABLE_ON = ("VarHandleOp", "ReadVariableOp", "Identity", "Cast")
_PRODUCTS = ("MatMul", "Einsum", "Transpose", "Conv")


class Units:
    """The units of a model, and their graph.

    Attributes:
        of_layer: The unit of each layer that the plan places, and that of the code after it.
        graph: The nodes of a training step, grouped by the name of their unit.
        by_name: The units of the graph.
        notes: What the memory estimate lacks.
    """

    def __init__(self, run: DryRun, devices: Sequence[Device]):
        self._by_label: dict[str, Unit] = {}
        self.of_layer: dict[LayerKey, tuple[Unit, Unit]] = {}
        operations = run.step.graph.operations
        backward = set(itertools.dropwhile(lambda name: not _is_gradient(run.step.graph, name), operations))
        counts: collections.Counter[str] = collections.Counter()
        for key, layer in run.layers.items():
            if (owner := pins.owner_of_layer(layer)) and owner.follower and "built" in vars(layer):
                counts[name := layer.path or layer.name] += 1
                name += f" ({counts[name]})" if counts[name] > 1 else ""
                pair = self.of_layer[key] = Unit(name), Unit(f"after {name}")
                self._by_label.update(zip((owner.device, owner.follower.device), pair, strict=True))
        self._count_variables(run, backward)
        # Code that follows a layer only in the backward pass has no place of its own in the order of the layers.
        in_forward = {self._unit(one.requested) for name, one in operations.items() if name not in backward}
        merged = {
            after: unit
            for unit, after in self.of_layer.values()
            if after not in in_forward and not unit.is_table
        }
        self._by_label = {label: merged.get(unit, unit) for label, unit in self._by_label.items()}
        self.of_layer = {
            key: (unit, merged.get(after, after)) for key, (unit, after) in self.of_layer.items()
        }
        unit_of = {name: self.of_variable(variable) for name, variable in run.step.variables.items()}
        for name, operation in operations.items():
            label = HOST if operation.kind == "Placeholder" else operation.requested
            unit_of.setdefault(name, unit_of.get(operation.group) or self._unit(label))
        coarsening = Coarsening(run.step.graph, unit_of, backward)
        self.graph = coarsening.graph([*dict.fromkeys(self._by_label.values())], devices)
        self.by_name = {unit.name: unit for unit in self._by_label.values() if unit.name in self.graph.groups}
        self.notes = [
            f"the memory estimate lacks {what}, such as in {unit_of[names[0]].name}"
            for names, what in (
                (coarsening.uncounted, "activations whose size depends on the data"),
                (run.step.uncounted_loops, "all but one iteration of loops whose length depends on the data"),
            )
            if names
        ]

    def of_variable(self, variable: tf.Variable) -> Unit:
        """Returns the unit that holds a variable."""
        owner = owner_of(variable)
        return self._unit(owner.device if owner else short_device(variable.device))

    def _unit(self, label: str) -> Unit:
        if not label and label not in self._by_label:
            self._by_label[label] = self._unit(default_device())
        return self._by_label.setdefault(label, Unit(f"fixed on {label}", pinned=label))

    def _count_variables(self, run: DryRun, backward: set[str]) -> None:
        layers = [*run.layers.values(), *compat.layers_of(run.model)]
        weights = {id(v := compat.stored(one)): v for layer in layers for one in compat.own_weights(layer)}
        trainable = {id(compat.stored(one)) for one in run.model.trainable_weights}
        names = {id(variable): name for name, variable in run.step.variables.items()}
        tables: collections.Counter[Unit] = collections.Counter()
        for key, variable in ({id(one): one for one in run.step.variables.values()} | weights).items():
            unit, size = self.of_variable(variable), bytes_of(variable.shape, variable.dtype) or 0
            if key not in weights:
                unit.slots += size if variable.shape.rank and variable.dtype.is_floating else 0
                continue
            unit.weights += size
            uses = _uses(run.step.graph, names[key], backward) if key in names else set()
            lookups = {kind for kind in uses if "Gather" in kind}
            if key in trainable and uses != lookups:
                unit.gradients += size
            if lookups and not any(product in kind for kind in uses for product in _PRODUCTS):
                tables[unit] += size
        for unit, size in tables.items():
            unit.is_table = 2 * size > unit.weights and not unit.pinned


def _is_gradient(graph: OperationGraph, name: str) -> bool:
    """Returns whether an operation computes a gradient, unlike those that differentiation adds to a forward loop."""
    return bool(GRADIENT_SCOPE.match(name)) and any("float" in edge.dtype for edge in graph.outgoing(name))


def _uses(graph: OperationGraph, variable: str, backward: set[str]) -> set[str]:
    """Returns the types of the forward operations that compute with a variable."""

    def consumers(name: str) -> list[str]:
        edges = graph.outgoing(name) if graph.operations[name].kind in _PASSES_TABLE_ON else []
        return [edge.consumer for edge in edges if not edge.is_control]

    kinds = {graph.operations[name].kind for name in reachable([variable], consumers, backward)}
    return kinds - {*_PASSES_TABLE_ON, *USES_ONLY_SHAPE, "VariableShape"}
