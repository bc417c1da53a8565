"""Finds the variables that each optimizer of a program trained when a checkpoint was saved.

Keras builds an optimizer when it is first applied, so a restarted GAN has no slots to restore into yet.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.tensors import matching, object_graph
from tfdist_ext._src.checkpoint.tensors.contents import Contents
from tfdist_ext._src.checkpoint.tensors.snapshot import VariableList


def to_build(
    model: keras.Model | None,
    optimizers: Mapping[str, keras.Optimizer],
    flexible: Collection[keras.Optimizer],
    list_variables: Callable[[], VariableList],
    prefix: str,
    record: SavedState,
) -> Iterator[tuple[keras.Optimizer, list[Any]]]:
    """Yields each unbuilt optimizer with its variables, if the program has all of them.

    Args:
        model: The built model, or None. Keras' own `train_step` applies its optimizer to all trainable variables.
        optimizers: The result of `held_optimizers`.
        flexible: Optimizers to leave out if the model has trainable variables that no saved optimizer trained.
        list_variables: Returns the variables of the program.
        prefix: The checkpoint's variable files.
        record: The checkpoint's record.
    """
    excluded = []
    if model is not None and has_stock_step(model) and getattr(model, "optimizer", None) is not None:
        excluded = [model.optimizer, *compat.innermost_optimizers(model.optimizer)]
    if all(one.built or one in excluded for one in optimizers.values()):
        return
    variables = list_variables()
    saved, here = variables.beside(prefix, record.paths)
    objects, sources = variables.objects_by_key(), matching.match(saved, here).sources
    sources = {here.whole(key): saved.whole(source) for key, source in sources.items()}
    partners = {source: objects[key] for key, source in sources.items() if key in objects}
    trained = {path: record.optimizers.get(path) or _in_graph(saved, path) for path in optimizers}
    covered = {id(partners.get(key)) for keys in trained.values() for key in keys}
    if not covered.issuperset(map(id, getattr(model, "trainable_variables", ()))):
        excluded += flexible
    for path, optimizer in optimizers.items():
        keys = trained[path]
        if (
            not optimizer.built
            and optimizer not in excluded
            and keys
            and all(key in partners for key in keys)
        ):
            yield optimizer, [partners[key] for key in keys]


def has_stock_step(model: keras.Model | None) -> bool:
    """Returns whether a model trains with Keras' own `train_step`."""
    return model is not None and type(model).train_step is keras.Model.train_step


def _in_graph(saved: Contents, path: str) -> list[str]:
    """Returns the trained keys in a checkpoint of a release before 0.3.0, if attributes lead to the optimizer."""
    owner, _, route = path.partition("/")
    path = "/".join(["model" if owner == "0" else owner, route, compat.GraphEdges.TRAINED_VARIABLES])
    nodes = object_graph.children_at(saved.graph, path).values()
    return [
        attribute.checkpoint_key for node in nodes for attribute in saved.graph.nodes[node].attributes[:1]
    ]
