"""Finds the weights of a warm start whose rows are indexed by IDs that have changed their meaning."""

from __future__ import annotations

from collections.abc import Sequence

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.tensors import saved_vocabularies, vocabularies
from tfdist_ext._src.checkpoint.tensors.saved_vocabularies import Difference, Saved
from tfdist_ext._src.checkpoint.tensors.snapshot import VariableList


def check_vocabularies(
    variables: VariableList, differences: Sequence[Difference], saved: Sequence[Saved]
) -> tuple[dict[str, str], list[str]]:
    """Returns the keys that must not be loaded with the reason for each, and warnings where those are unknown.

    Args:
        variables: The variables of the model.
        differences: The layers that keep a state other than the saved one.
        saved: All vocabularies of the checkpoint.
    """
    withheld: dict[str, str] = {}
    unknown: dict[str, list[Difference]] = {}
    for one in differences:
        candidates = [one.saved] if one.saved else [] if one.is_recorded else saved
        if any(vocabularies.keeps_ids(one.layer, found.fingerprint) for found in candidates):
            continue
        # Up to 0.4.0, checkpoints did not record boundaries.
        is_comparable = any(
            old.layer or not isinstance(one.layer, keras.layers.Discretization) for old in saved
        )
        readers = list(compat.next_layers_with_weights(one.source)) if is_comparable else []
        simple = [reader for reader in readers if not isinstance(reader[0], keras.Model)]
        keys = [key for reader in simple for key in _affected(variables, *reader)]
        withheld |= dict.fromkeys(keys, f"the IDs of `{one.source.name}` have changed")
        if not simple or simple != readers:
            cause = (
                "differ from those in the checkpoint"
                if is_comparable
                else "are not recorded in the checkpoint"
            )
            unknown.setdefault(cause, []).append(one)
    return withheld, [
        f"The vocabularies of {saved_vocabularies.listing(found)} {cause}. Rows are loaded by index, so `exclude` the "
        "tables whose tokens have other IDs now."
        for cause, found in unknown.items()
    ]


def _affected(variables: VariableList, layer: keras.Layer, inputs: set[str] | None) -> list[str]:
    """Returns the keys of a layer's weights, without the tables of a collection that `inputs` cannot reach."""
    here, configs = variables.by_table, compat.collection_configs(layer)
    keys = here.parts(variables.keys_of(layer.weights))
    # A subclass may pass its inputs to other features.
    if configs is None or inputs is None or not type(layer).__module__.startswith("tfdist_ext."):
        return keys
    tables = {feature.table for name, feature in configs[1].items() if name in inputs}
    return [key for key in keys if key not in here.views or here.views[key].table in tables]
