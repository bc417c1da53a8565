"""Sets the state that `adapt` gives to lookup and discretization layers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base.compat.checkpoints import IndexLookup
from tfdist_ext._src.base.graph_walk import reachable

_Array = np.ndarray | None


def input_names(layer: keras.Layer) -> set[str]:
    """Returns the names of the `keras.Input`s on which the first symbolic call of a layer depends."""
    nodes = reachable(layer._inbound_nodes[:1], lambda node: node.parent_nodes)
    return {node.operation.name for node in nodes if node.is_input}


def has_given_state(layer: keras.Layer) -> bool:
    """Returns whether the vocabulary or the boundaries of a layer were passed to its constructor."""
    return bool(layer._has_input_vocabulary) if isinstance(layer, IndexLookup) else layer.num_bins is None


def accepts_adapted_state(
    layer: keras.Layer, tokens: _Array = None, idf_weights: _Array = None, boundaries: _Array = None
) -> bool:
    """Returns whether the class and the arguments of a layer allow `set_adapted_state`."""
    if tokens is None:
        return isinstance(layer, keras.layers.Discretization)
    return (
        isinstance(layer, IndexLookup)
        and tf.as_dtype(tokens.dtype) == tf.as_dtype(layer.vocabulary_dtype)
        and (layer.output_mode == "tf_idf") == (idf_weights is not None)
        and layer._token_start_index() + len(tokens) <= (layer.max_tokens or np.inf)
    )


def set_adapted_state(
    layer: keras.Layer, tokens: _Array = None, idf_weights: _Array = None, boundaries: _Array = None
) -> Callable[[], None]:
    """Replaces the state of a layer, and returns a function that reverses this.

    Unlike `set_vocabulary`, this keeps the bytes of the tokens, and updates the configuration that `model.save` stores.
    """
    values: dict[str, Any] = {} if boundaries is None else {"bin_boundaries": boundaries.tolist()}
    if tokens is not None:
        values["lookup_table"] = layer._lookup_table_from_tokens(tf.constant(tokens))
        values["_frozen_vocab_size"] = layer._token_start_index() + len(tokens)
        if layer.input_vocabulary is not None:
            special = [layer.mask_token] * layer._oov_start_index() + [
                layer.oov_token
            ] * layer.num_oov_indices
            listed = [
                one.decode(layer.encoding, "surrogateescape") if isinstance(one, bytes) else one
                for one in tokens.tolist()
            ]
            values["input_vocabulary"] = listed if idf_weights is None else special + listed
            if idf_weights is not None:
                values["input_idf_weights"] = idf_weights[: len(special + listed)].tolist()
    if idf_weights is not None:
        values["idf_weights"] = tf.Variable(idf_weights, trainable=False)
        values["idf_weights_const"] = tf.constant(idf_weights)
    before = {name: vars(layer)[name] for name in values if name in vars(layer)}
    for name, value in values.items():
        setattr(layer, name, value)

    def undo() -> None:
        for name in values:
            setattr(layer, name, before[name]) if name in before else delattr(layer, name)

    return undo


def trace_again(model: keras.Model) -> None:
    """Discards the traces of a model's loops, which hold the earlier tables and constants of its layers."""
    for layer in model._flatten_layers():
        for kind in ("train", "test", "predict") if isinstance(layer, keras.Model) else ():
            if getattr(layer, f"{kind}_function") is not None:
                getattr(layer, f"make_{kind}_function")(force=True)
