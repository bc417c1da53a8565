"""How are gradients applied to variables on parameter servers by a program that does so outside of any step?"""

from __future__ import annotations

import contextlib
from typing import Any

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program import own_apply
from tfdist_ext._src.sharding import row_update, sparse_gradients
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step.keras.optimizers import apply_at_once, build_if_needed


def apply_on_servers(strategy, optimizer, gradients, variables, method: str = "apply") -> None:
    """Applies gradients to variables on parameter servers, from outside of any step: there is one copy of them.

    Runs on: the chief.

    Args:
        strategy: The `ParameterServerStrategy`.
        optimizer: Keras optimizer.
        gradients: Gradients; None where there is none.
        variables: Their variables, or None for the optimizer's own.
        method: The method of the optimizer that was called.
    """
    variables = list(compat.variables_of(optimizer) if variables is None else variables)
    build_if_needed(optimizer, variables)
    gradients = [_with_rows(optimizer, *pair) for pair in zip(gradients, variables, strict=True)]
    sparse_gradients.report_dense_updates(optimizer, gradients, variables)
    with contextlib.ExitStack() as stack:
        for part in own_apply.parts_of(optimizer):
            stack.enter_context(
                row_update.updating_shards_and_rows(part, lambda v, g: storage_of(v).split_rows(g))
            )
        stack.enter_context(strategy.extended.applying())
        apply_at_once(optimizer, gradients, variables, method)


def _with_rows(optimizer: keras.Optimizer, gradient: Any, variable: keras.Variable) -> Any:
    if gradient is None:
        return None
    if not (storage := storage_of(variable)).has_keys:
        return storage.as_summed(gradient)
    return storage.join_rows(storage.to_rows(optimizer, [storage], [storage.split(gradient)])[0])
