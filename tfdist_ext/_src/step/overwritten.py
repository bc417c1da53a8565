"""Recognizes variables with `overwrite_with_gradient`, whose "gradients" are new values that must not be summed."""

from __future__ import annotations

from collections.abc import Iterable

import keras

_FLOAT8_STATE = frozenset(
    f"{tensor}_{kind}"
    for tensor in ("inputs", "kernel", "outputs_grad")
    for kind in ("scale", "amax_history")
)


def among(variables: Iterable[object]) -> list[keras.Variable]:
    """Returns the variables that an optimizer overwrites with their gradients."""
    return [v for v in variables if isinstance(v, keras.Variable) and v.overwrite_with_gradient]


def is_float8_state(variable: object) -> bool:
    """Returns whether a variable is a scale or a history of a float8 layer of Keras.

    A new scale is the same on all replicas, and a new history holds largest magnitudes. Neither is negative, so the
    maximum over the replicas is the value of one device.
    """
    return any(found.name in _FLOAT8_STATE for found in among([variable]))
