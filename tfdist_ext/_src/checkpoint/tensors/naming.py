"""Names the values of a program after the layers that own them.

Checkpoint keys cannot serve as names: they number the layers of a model, and reach the layers in a list or dictionary
only through the optimizer. A variable's `path` omits enclosing Functional models, and other values have none.
"""

from __future__ import annotations

import collections
import functools
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.checkpoint.tensors import names, object_graph
from tfdist_ext._src.checkpoint.tensors.names import Name

_BY_LAYER_NUMBER = ("in_containers", "in_objects")
_generated_name = functools.cache(compat.generated_name)


class NamedLayer(NamedTuple):
    """A layer, its name, its index at each level, and the generated names of it and its ancestors."""

    layer: keras.Layer
    name: Name
    place: tuple[int, ...]
    generated: tuple[str, ...]


def known_classes(used: Collection[type] | None = None) -> set[str]:
    """Returns the names that Keras generates for its own classes and for `used`, or else for all in this process."""
    bases = [keras.Layer, keras.Metric, keras.Variable, keras.random.SeedGenerator]
    return {
        _generated_name(kind.__name__)
        for kind in reachable(bases, lambda kind: kind.__subclasses__())
        if used is None or kind in used or kind.__module__.startswith("keras.")
    }


def layers_of(model: keras.Model) -> list[NamedLayer]:
    """Returns a model, whose name is empty, and all its layers."""
    return _named_layers(model, ())


def _named_layers(root: keras.Layer, name: Name) -> list[NamedLayer]:
    """Returns a layer and those below it, depth first.

    An unnamed layer is named after the attribute or dictionary key that holds it. A shared layer gets the first of
    its shortest names in alphabetical order, which does not depend on the order of the layers.
    """
    found: dict[int, NamedLayer] = {}
    level = [NamedLayer(root, name, (), (root.name,) if names.is_generated(_component(root)) else ())]
    while level:
        level.sort(key=lambda one: (names.identity(one.name), one.place))
        new = [one for one in level if found.setdefault(id(one.layer), one) is one]
        level = [child for one in new for child in _children(one)]
    return sorted(found.values(), key=lambda one: one.place)


def _component(value: Any, parents: Sequence[str] = ()) -> str:
    return names.component(value.name, [_generated_name(type(value).__name__)], parents)


def _is_name(key: object, value: object) -> bool:
    """Returns whether a dictionary key is the same in every run, unlike an address or a generated `layer.name`."""
    classes = [_generated_name(type(value).__name__)]
    return isinstance(key, str) and not names.is_generated(names.component(key, classes))


def _children(parent: NamedLayer) -> Iterator[NamedLayer]:
    layers = compat.layer_parts(parent.layer).layers
    attributes: dict[int, str] = {}
    if layers and not isinstance(parent.layer, keras.Sequential):
        pending = collections.deque(
            item for item in vars(parent.layer).items() if not item[0].startswith("_self_")
        )
        seen = set()
        while pending:
            route, value = pending.popleft()
            if isinstance(value, dict) and id(value) not in seen:
                seen.add(id(value))
                pending += [(f"{route}.{key}", item) for key, item in value.items() if _is_name(key, item)]
            attributes.setdefault(id(value), route.replace("/", "."))
    for index, layer in enumerate(layers):
        part, generated = _component(layer, parent.generated), parent.generated
        if names.is_generated(part):
            part, generated = attributes.get(id(layer), part), (*generated, layer.name)
        yield NamedLayer(layer, (*parent.name, part), (*parent.place, index), generated)


def layers_of_state(graph: Any, objects: Sequence[Any]) -> dict[int, NamedLayer]:
    """Returns, by `id`, the layers of the model and of the other objects of a training state."""
    top = object_graph.children_at(graph, "")
    layers: dict[int, NamedLayer] = {}
    for child in sorted(top, key=lambda child: child != "model"):
        if isinstance(objects[top[child]], keras.Layer):
            for one in _named_layers(objects[top[child]], () if child == "model" else (child,)):
                layers.setdefault(id(one.layer), one)
    return layers


def names_of_values(graph: Any, objects: Sequence[Any], layers: Mapping[int, NamedLayer]) -> dict[str, Name]:
    """Returns names by checkpoint key. The state of the program's optimizers and top-level variables have none.

    Args:
        graph: The `TrackableObjectGraph` of a training state.
        objects: The object of each node.
        layers: The result of `layers_of_state`.
    """
    metrics = [metric for one in layers.values() for _, metric in compat.layer_parts(one.layer).metrics]
    # Names are stored, so they must not depend on unrelated classes, such as a metric `Count`.
    classes = known_classes(set(map(type, [*objects, *metrics, *(one.layer for one in layers.values())])))
    top = object_graph.children_at(graph, "")
    node_of = {id(value): node for node, value in enumerate(objects)}
    found: dict[int, Name] = {}
    for one in layers.values():
        for variable, name in _keras_variables(one, classes):
            if (node := node_of.get(id(variable))) is not None:
                found[node] = min(found.get(node, name), name, key=names.identity)

    # Other values are named after the attributes that lead to them from a layer or an object of the state.
    starts: list[tuple[Name, Name, int]] = [
        (one.name, (), node_of[key]) for key, one in layers.items() if key in node_of
    ]
    reserved = ("model", "metrics", "more", *_BY_LAYER_NUMBER)
    starts += [((child,), (), node) for child, node in top.items() if child not in reserved]
    model = objects[top.get("model", 0)]
    numbered = compat.layers_of(model) if id(model) in layers else []
    for child in _BY_LAYER_NUMBER:
        for path, node in object_graph.children_at(graph, child).items():
            owner, *route = (part for part in path.split("/") if part != compat.GraphEdges.ATTRIBUTES)
            prefix = layers[id(numbered[int(owner)])].name if numbered and owner.isdigit() else (owner,)
            starts.append((prefix, tuple(route), node))
    seen = {node_of[key] for key in layers if key in node_of} | set(found)
    for prefix, start, first in starts:
        pending = collections.deque([(start, first)])
        while pending:
            steps, node = pending.popleft()
            value = objects[node]
            if isinstance(value, keras.Optimizer) and (not prefix or prefix[0] in top):
                continue
            if graph.nodes[node].attributes and steps and node not in found:
                found[node] = (*prefix, *_below(value, steps, classes))
            for edge in graph.nodes[node].children:
                is_slot = isinstance(value, keras.Optimizer) and not graph.nodes[edge.node_id].attributes
                if edge.node_id not in seen and not is_slot:
                    seen.add(edge.node_id)
                    pending.append(((*steps, edge.local_name), edge.node_id))
    return {
        attribute.checkpoint_key: (*name, attribute.name) if len(graph.nodes[node].attributes) > 1 else name
        for node, name in found.items()
        for attribute in graph.nodes[node].attributes
    }


def _keras_variables(one: NamedLayer, classes: set[str]) -> Iterator[tuple[keras.Variable, Name]]:
    parts = compat.layer_parts(one.layer)
    for variable in parts.variables:
        yield variable, (*one.name, names.component(variable.name, ["variable"], one.generated))
    for generator in parts.seed_generators:
        given = names.explicit((_component(generator, one.generated),))
        yield generator.state, (*one.name, *given, names.SEED_STATE)
    for output, metric in parts.metrics:
        path = "/".join(filter(None, [output and str(output), metric.name]))
        for variable in metric.variables:
            yield variable, (names.METRICS, *one.name, *names.of_path(f"{path}/{variable.name}", classes))


def _below(value: Any, route: Name, classes: set[str]) -> Name:
    """Returns the name of a value below its owner. A name of its own takes precedence over an index."""
    if any(step.isdigit() for step in route):
        if isinstance(value, keras.Variable):
            return names.of_path(value.path, classes)[-2:]
        if (variable := compat.stored_variable(value)) is not None:
            given = re.sub(r"(/part_\d+)?(:\d+)?$", "", variable.name).rpartition("/")[2]
            if not re.fullmatch(r"(Variable|StateVar)(_\d+)?", given):
                return (given,)
    return (".".join(route).replace("/", "."),)
