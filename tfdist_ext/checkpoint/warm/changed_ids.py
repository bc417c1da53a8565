"""Finds the weights of a warm start whose rows are indexed by IDs that have changed their meaning."""

from __future__ import annotations

from collections.abc import Sequence

import keras

from tfdist_ext import compat
from tfdist_ext.checkpoint.tensors import names, vocabularies
from tfdist_ext.checkpoint.tensors.names import Name
from tfdist_ext.checkpoint.tensors.snapshot import VariableList


def check_vocabularies(
    variables: VariableList, saved: Sequence[tuple[Name, list[int]]]
) -> tuple[dict[str, str], list[str]]:
    """Returns the keys that must not be loaded with the reason for each, and warnings where those are unknown.

    Args:
        variables: The variables of the model.
        saved: The name and fingerprint of each saved vocabulary.
    """
    by_place = {one.place: one.layer for one in variables.layers.values()}
    withheld: dict[str, str] = {}
    unknown = []
    for one in variables.vocabulary_layers:
        same = [found for name, found in saved if names.identity(name) == names.identity(one.name)]
        if any(vocabularies.keeps_ids(one.layer, found) for found in same or [found for _, found in saved]):
            continue
        parent = by_place[one.place[:-1]]
        source = parent if isinstance(parent, keras.layers.TextVectorization) else one.layer
        readers = list(compat.next_layers_with_weights(source)) if saved else []
        simple = [layer for layer in readers if not isinstance(layer, keras.Model)]
        keys = variables.keys_of([weight for layer in simple for weight in layer.weights])
        withheld |= dict.fromkeys(keys, f"the IDs of `{source.name}` have changed")
        if not simple or simple != readers:
            unknown.append(f"`{source.name}`")
    if not unknown:
        return withheld, []
    cause = "differ from those in the checkpoint" if saved else "are not recorded in the checkpoint"
    return withheld, [
        f"The vocabularies of {names.listing(unknown)} {cause}. Rows are loaded by index, so `exclude` the "
        "tables whose tokens have other IDs now."
    ]
