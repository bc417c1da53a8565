"""Compares the trials of a step. A check that fails to run never counts as passed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis.planning import summary_of
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.check import comparison
from tfdist_ext._src.step.check.isolation import UncheckableStep
from tfdist_ext._src.step.check.trial import Trial
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import batch_functions, known_code, python_state
from tfdist_ext._src.step.plan import DiffersFromAnalysis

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


class Outcome(NamedTuple):
    """The result of a check. Both fields are empty if the step has passed.

    Attributes:
        difference: How the step differs, or fails, when a batch is split.
        skipped: Why the step was not checked.
    """

    difference: str = ""
    skipped: str = ""


def run(model: keras.Model, method: str, verdict: Verdict, peek: Callable[[], Any]) -> Outcome:
    """Computes a step on a few examples, whole and split under a verdict. Nothing is communicated or changed.

    Args:
        model: The model.
        method: The name of the step.
        verdict: Its verdict.
        peek: Returns an eager batch, whose first examples are used, or None.
    """
    if verdict.needs_whole_batch or not environment.checks_steps():
        return Outcome()
    if (batch := peek()) is None:
        return Outcome(skipped="no examples are available when it is traced")
    try:
        return replica_state.outside_of_everything(lambda: _run(model, method, verdict, batch))
    except UncheckableStep as error:
        return Outcome(skipped=str(error))
    except Exception as error:  # The step may need a graph, or a full batch.
        return Outcome(skipped=f"it does not run eagerly on a few examples ({summary_of(error)})")


def _run(model: keras.Model, method: str, verdict: Verdict, batch: Any) -> Outcome:
    batch = keras.tree.map_structure(batches.none_for_optional, batch)
    size, *others = set(batches.component_sizes(batch).numpy().tolist())
    if others or size < 2:
        raise UncheckableStep(
            "the check needs two examples on a worker, and as many in all components of the batch"
        )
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
    if python.drawn_at:
        return Outcome(python_state.DRAWS)
    if not all(np.isfinite(gradient).all() for gradient in gradients):
        raise UncheckableStep("its gradients on the first examples are not finite")
    dtypes = {keras.config.floatx(), *(layer.compute_dtype for layer in compat.layers_of(model))}
    rtol = max(comparison.default_tolerance(dtypes), _MIN_TOLERANCE)
    # A gradient that is mathematically zero consists of the rounding errors of larger ones.
    floor = rtol**2 * max((np.abs(gradient).max(initial=0) for gradient in gradients), default=0) / 8
    noise = {key: floor for key in expected if key[0] == "gradient"}
    when = f"when {size} examples are split over two replicas"
    try:
        with python.restored():
            actual = trial.split(verdict)
        found, is_random = comparison.confirmed(trial.before, expected, actual, rtol, whole, noise)
    except DiffersFromAnalysis:
        return Outcome("it makes different calls when it runs eagerly than when it was analyzed")
    except (Exception, UncheckableStep) as error:  # The whole batch has just run, so that is the safe path.
        return Outcome(f"it fails {when} ({summary_of(error)})")
    if is_random and verdict.split:
        return Outcome("its results differ from run to run, so replicas cannot repeat it")
    if is_random:
        return Outcome(skipped="its results differ from run to run")
    if not found:
        return Outcome()
    (kind, name), (wanted, got, _) = next(iter(found.items()))
    name = name.rpartition("#")[0] or name
    return Outcome(f"{_NOUNS[kind]} `{name}` differs {when} ({got:.6g} instead of {wanted:.6g})")


def report_skipped(model: keras.Model, method: str, verdict: Verdict, reason: str) -> None:
    """Logs that a step runs unchecked. That is a warning if the verdict changes what the step computes."""
    if verdict.needs_whole_batch or not environment.checks_steps() or not applies_to(model, method):
        return
    if not (verdict.adjustments or verdict.communicates or verdict.is_inconclusive):
        logging.info("`%s` of model `%s` is not checked, because %s.", method, model.name, reason)
        return
    reported = vars(model).setdefault("_tfdist_ext_reported", set())
    if method not in reported:
        reported.add(method)
        logging.warning(
            "`%s` of model `%s` %s, and was not checked against one device, because %s. Verify it with "
            '`tfdist_ext.diagnostics.check_equivalence`, or declare `@tfdist_ext.batch.reduction("global")` to run '
            "it on one replica. Set %s=0 to silence this warning.",
            method,
            model.name,
            "cannot be analyzed" if verdict.is_inconclusive else "gathers or rescales values across replicas",
            reason,
            environment.STEP_CHECK,
        )


def after_difference(verdict: Verdict, found: str, is_static: bool) -> Verdict:
    """Returns the verdict for a step that has failed the check."""
    if found == python_state.DRAWS:
        remedy = python_state.DRAWS_REMEDY
    elif verdict.declared is not None:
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
