"""Does what a model computes for a row depend on the other rows of its batch?

Keras' layers have each row to itself (BatchNormalization apart: docs/limitations.md). Layers and operations of a
user's own may centre a batch, or score each row against all others: a replica, which has a part of the rows, would then
compute something else than one device. So the model is tried on random rows, in two parts and whole.
"""

from __future__ import annotations

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.keras_seams import replica_state
from tfdist_ext.step_trials import random_rows
from tfdist_ext.step_trials import trial as trial_lib
from tfdist_ext.step_trials.verdict import ROWS, tolerance_of
from tfdist_ext.step_trials.without_chance import refusing_python


def mixes_rows(strategy, model, specs, training: bool) -> bool:
    """Returns True where the outputs for the rows of two batches are not those for the rows of both together.

    Runs on: every worker, before a step is traced; nothing is communicated.

    Args:
        strategy: The strategy.
        model: Built Keras model.
        specs: Structure of the specs of a batch.
        training: Whether the model is called to be trained.
    """
    try:
        if not any(_computes_by_itself(layer) for layer in compat.layers_of(model)):
            return False
        return random_rows.with_ids_of(
            model,
            lambda ids: replica_state.outside_of_everything(
                lambda: _tried(strategy, model, specs, ids, training)
            ),
        )
    except Exception as error:  # Whatever a user's layer does with rows that make no sense to it.
        logging.info("Model `%s` could not be tried on random rows: %s", model.name, error)
        return False


def _computes_by_itself(layer) -> bool:
    """Returns True where a layer does something to its rows that Keras' own layers do not."""
    operations = getattr(layer, "operations", ())
    return (
        isinstance(layer, keras.layers.Lambda)
        or not trial_lib.is_known(type(layer).call.__module__)
        or any(not isinstance(operation, keras.Layer) for operation in operations)
    )


def _tried(strategy, model, specs, ids: int, training: bool) -> bool:
    generator = np.random.default_rng(11)
    parts = [random_rows.draw(generator, specs, rows, ids) for rows in ROWS]
    whole = keras.tree.map_structure(random_rows.joined, *parts)

    def forward(data):
        x, _, _ = keras.utils.unpack_x_y_sample_weight(data)
        return compat.call_model(model, x, training)

    def outputs(batch, part=None):
        trial = trial_lib.run_step(strategy, model, forward, batch, part)
        if trial.exchanged:
            raise trial_lib.CallsCollectives("it communicates by itself")
        return trial.logs

    with strategy.scope(), compat.keeping_values(model), tf.summary.record_if(False):
        with trial_lib.on_one_replica(strategy), refusing_python():
            together, again = outputs(whole), outputs(whole)
            one, other = (outputs(batch, part) for part, batch in enumerate(parts))
    if not all(np.array_equal(a, b) for a, b in zip(together, again, strict=True)):
        return False  # It draws random numbers that nothing seeds.
    tolerance = tolerance_of({layer.compute_dtype for layer in compat.layers_of(model)} - {None})
    return not all(_is_by_row(*values, tolerance) for values in zip(one, other, together, strict=True))


def _is_by_row(one, other, together, tolerance: float) -> bool:
    if not together.ndim or one.shape[1:] != together.shape[1:] or len(together) != sum(ROWS):
        return False
    scale = float(np.max(np.abs(together), initial=0.0))
    return bool(np.all(np.abs(np.concatenate([one, other]) - together) <= tolerance * scale))
