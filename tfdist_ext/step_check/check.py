"""Compares the trials of a step, and says how they differ."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.cluster import environment
from tfdist_ext.data import batches
from tfdist_ext.keras_seams import batch_functions, known_code, python_state
from tfdist_ext.step import replica_state
from tfdist_ext.step_analysis.verdict import Verdict
from tfdist_ext.step_check import comparison
from tfdist_ext.step_check.isolation import UncheckableStep
from tfdist_ext.step_check.trial import Trial

NUM_EXAMPLES = 5
# Kernels can use another algorithm for another batch size.
_MIN_TOLERANCE = 2e-3
_NOUNS = {
    "gradient": "the gradient of",
    "variable": "the new value of",
    "log": "the log",
    "output": "the output",
}


def applies_to(model: keras.Model, method: str) -> bool:
    """Returns whether a step has user code or a declaration, which are what the check covers."""
    declared = known_code.declared_reduction(model, method)
    return declared != "global" and (declared is not None or known_code.runs_user_code(model, method))


def difference(model: keras.Model, method: str, verdict: Verdict, peek: Callable[[], Any]) -> str:
    """Returns how a step's results differ when a batch is split under a verdict, or "" if none is found.

    Nothing is communicated and nothing changes. A step that cannot be tried under these conditions passes.

    Args:
        model: The model.
        method: The name of the step.
        verdict: Its verdict.
        peek: Returns an eager batch, whose first examples are used, or None.
    """
    if verdict.needs_whole_batch or not environment.checks_steps():
        return ""
    if (batch := peek()) is None:
        return ""
    try:
        return replica_state.outside_of_everything(lambda: _difference(model, method, verdict, batch))
    except (Exception, UncheckableStep) as error:  # The step may need a graph, or a full batch.
        logging.info(
            "`%s` of model `%s` is not checked: %s: %s", method, model.name, type(error).__name__, error
        )
        return ""


def _difference(model: keras.Model, method: str, verdict: Verdict, batch: Any) -> str:
    batch = keras.tree.map_structure(batches.none_for_optional, batch)
    size, *others = set(batches.component_sizes(batch).numpy().tolist())
    if others or size < 2:
        raise UncheckableStep("it needs two examples, and as many in all components of the batch")
    size = min(size, NUM_EXAMPLES)
    batch_functions.forget()
    trial, python = (
        Trial(model, method, batches.slice_rows(batch, 0, size)),
        python_state.Snapshot(model, is_complete=True),
    )

    def whole(noise: np.random.Generator | None = None) -> comparison.Values:
        with python.restored():
            return trial.whole(verdict, noise)

    expected = whole()
    gradients = [value.astype(np.float64) for key, value in expected.items() if key[0] == "gradient"]
    if python.has_drawn or not all(np.isfinite(gradient).all() for gradient in gradients):
        raise UncheckableStep("it uses Python's random numbers, or its gradients are not finite")
    with python.restored():
        actual = trial.split(verdict)
    dtypes = {keras.config.floatx(), *(layer.compute_dtype for layer in compat.layers_of(model))}
    rtol = max(comparison.default_tolerance(dtypes), _MIN_TOLERANCE)
    # A gradient that is mathematically zero consists of the rounding errors of larger ones.
    floor = rtol**2 * max((np.abs(gradient).max(initial=0) for gradient in gradients), default=0) / 8
    noise = {key: floor for key in expected if key[0] == "gradient"}
    found, is_random = comparison.confirmed(trial.before, expected, actual, rtol, whole, noise)
    if is_random and verdict.split:
        return "its results differ from run to run, so replicas cannot repeat it"
    if is_random or not found:
        return ""
    (kind, name), (wanted, got, _) = next(iter(found.items()))
    return (
        f"{_NOUNS[kind]} `{name.rpartition('#')[0] or name}` differs when {size} examples are split over two replicas "
        f"({got:.6g} instead of {wanted:.6g})"
    )


def after_difference(verdict: Verdict, found: str, is_static: bool) -> Verdict:
    """Returns the verdict for a step that has failed the check."""
    if verdict.declared is not None:
        remedy = "The declared reduction does not hold: remove `tfdist_ext.batch.reduction` to have the step analyzed."
    else:
        remedy = (
            "For speed, check uses of `tfdist_ext.batch.per_example`, and that the step computes the same whether or "
            "not it runs eagerly."
        )
    remedy += f" If the difference is intended, set {environment.STEP_CHECK}=0."
    exact = verdict.on_whole_batch(found, remedy=remedy)
    exact.needs_static_shapes |= is_static
    return exact


def first_examples(parts: list[Any]) -> Any:
    """Returns a batch with the first examples of some batches, which are eager."""
    if len(parts) == 1 or int(batches.num_rows(parts[0])) >= NUM_EXAMPLES:
        return parts[0]
    try:
        return tf.nest.map_structure(
            lambda *leaves: leaves[0] if leaves[0] is None else tf.concat(leaves, 0), *parts
        )
    except (TypeError, ValueError, tf.errors.InvalidArgumentError):  # They are sparse, or padded differently.
        return parts[0]
