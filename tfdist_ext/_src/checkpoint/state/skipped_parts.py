"""Selects the parts of a checkpoint that a restore leaves out."""

from __future__ import annotations

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state import code_variables
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors import names, object_graph, snapshot

UNBUILT_METRICS = (
    "the metrics are not built yet; only a `fit` with the checkpoint callback restores them later"
)
_NO_HELD_VARIABLES = "it has no variables held by plain Python objects, so these keep their current values"


def skipped_parts(state: TrainingState, prefix: str) -> tuple[list[str], list[str]]:
    """Returns the paths of the objects to skip, and notes for the user.

    Args:
        state: The state to restore into.
        prefix: The checkpoint's variable files.
    """
    variables = state.variables()
    saved, here = snapshot.saved_graph(prefix), variables.graph
    paths, notes = [], []
    if object_graph.children_at(here, "in_objects") and not object_graph.children_at(saved, "in_objects"):
        paths.append("in_objects")  # Earlier releases did not save them.
        notes.append(_NO_HELD_VARIABLES)
    if changed := state.in_code.changed():
        notes.append(f"it has no values for {names.listing(changed)}, which this program has changed")
    if state.model is None:
        return paths, notes

    def differs(path: str) -> bool:
        return object_graph.children_at(saved, path).keys() != object_graph.children_at(here, path).keys()

    # A state without input cannot be saved, so it serves evaluation or export.
    if state.position is None and not object_graph.matches("input", state.allow_missing):
        paths += [
            path for path in ("optimizer", "model/optimizer") if not object_graph.children_at(here, path)
        ]
        specs, own = snapshot.saved_specs(prefix), variables.specs()
        if differs("metrics") or any(specs.get(key) != own[key] for key in own if key.startswith("metrics/")):
            paths.append("metrics")
        paths += filter(differs, ["random", code_variables.CHILD])
    elif differs("metrics") and not compat.is_built(state.model):
        paths.append("metrics")
        notes.append(UNBUILT_METRICS)
    return paths, notes
