"""Infers likely causes from the variables and logs that differ."""

from __future__ import annotations

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.check.comparison import Mismatches, Values
from tfdist_ext._src.step.keras import differences
from tfdist_ext._src.step.keras.draws import counters
from tfdist_ext._src.step.keras.hooks import hooks_of_model
from tfdist_ext._src.tools.diagnostics.equivalence import report
from tfdist_ext._src.tools.diagnostics.equivalence.model_run import ModelRun


def notes_random_numbers(run: ModelRun) -> bool:
    """Returns whether any step of the distributed model so far has had random numbers that cannot be matched."""
    is_stateful = any(name.endswith(counters.KEY) for name in counters.of_model(run.model).state())
    return is_stateful or any("random" in cause for cause in differences.record_of(run.model).remedies)


def advanced_a_generator(run: ModelRun, before: Values, after: Values) -> bool:
    """Returns whether a step of the distributed model used a generator whose numbers may not match one device."""
    is_on_tpu = isinstance(run.model.distribute_strategy, tf.distribute.TPUStrategy)
    # Of a `tf.random.Generator`.
    states = ["_state_var"] if is_on_tpu or hooks_of_model(run.model) is None else []
    if is_on_tpu or hooks_of_model(run.model) is None or notes_random_numbers(run):
        states.append("seed_generator_state")
    return any(
        run.name_of(key).endswith(tuple(states)) and not np.array_equal(value, after[key])
        for key, value in before.items()
    )


def likely_causes(
    run: ModelRun, found: Mismatches, *, is_random: bool, is_lossy: bool, distributed: ModelRun
) -> list[str]:
    """Returns the causes for which a step shows evidence.

    Args:
        run: The single-device model.
        found: What differs.
        is_random: Whether the step's random numbers differ from those of one device.
        is_lossy: Whether the strategy compresses or rounds what it transfers.
        distributed: The distributed model.
    """
    if any(not np.isfinite(found[key]).all() for key in found if key in run.variables):
        return [report.NON_FINITE]
    differing = {id(run.variables[key]) for key in found if key in run.variables}
    layers = compat.layers_of(run.model)
    noted = differences.record_of(distributed.model).remedies
    is_global = hooks_of_model(distributed.model) is not None and not any(
        report.BATCH_NORMALIZATION in cause for cause in noted
    )
    normalizes_locally = any(
        differing & set(map(id, layer.non_trainable_weights))
        and not ((layer.synchronized or is_global) and (is_random or is_lossy))
        for layer in layers
        if isinstance(layer, keras.layers.BatchNormalization)
    )
    evidence = {
        report.BATCH_NORMALIZATION: normalizes_locally,
        report.RANDOM_DRAWS: is_random,
        report.LOSSY_TRANSFER: is_lossy,
    }
    if any(evidence.values()):
        return [cause for cause, is_present in evidence.items() if is_present]
    # Optimizer slots are named after their variable.
    if all("embeddings" in run.name_of(key) for key in found):
        return [report.SPARSE_UPDATES]
    state = set(map(id, run.model.non_trainable_variables))
    return [
        report.LOSS_REDUCTION if differing - state or ("log", "loss") in found else report.STATE_AGGREGATION
    ]
