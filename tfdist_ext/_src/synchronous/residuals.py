"""Applies the gradients that `TopK` has not sent by the end of an epoch, so that a saved model lacks none."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage


class AppliedResiduals(Participant):
    """Applies them before validation, the callbacks and the checkpoint of an epoch see the weights."""

    stage = Stage.STRATEGY

    def __init__(self, loop: Loop):
        self._loop = loop

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """See `Participant`."""
        if self._loop.is_validation:
            _apply(self._loop.model)
        yield

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        _apply(self._loop.model)
        yield


def check_saved(model: object, path: object) -> None:
    """Raises `ValueError` if this worker has residuals that a file of Keras would lack."""
    for variable, residual, _ in _residuals_of(model) if isinstance(model, keras.Layer) else ():
        if tf.math.count_nonzero(residual):
            raise ValueError(
                f"{path} would lack the gradients of `{variable.path}` that `TopK` has not sent yet. `fit` applies "
                "them at the end of each epoch, so save there. Within an epoch or in a custom loop, use "
                "`tfdist_ext.checkpoint.TrainingCheckpointManager`, or discard them first with "
                "`strategy.extended.restore_compression_residuals({})`."
            )


def _residuals_of(model: keras.Layer) -> list[tuple[keras.Variable, tf.Variable, Any]]:
    strategy = getattr(model, "distribute_strategy", None)
    sums = strategy.extended.compressed_sums if strategy and is_synchronous(strategy) else None
    return [] if sums is None else sums.residuals_of(model.weights)


def _apply(model: keras.Model) -> None:
    """Sums the residuals, and applies them as a second part of the latest step. Runs on every worker."""
    if not (found := _residuals_of(model)):
        return
    strategy = model.distribute_strategy
    totals = strategy.extended.groups.data.sum([residual.value() for _, residual, _ in found], "residuals")
    updates: dict[keras.Optimizer, list[tuple[tf.Tensor, keras.Variable]]] = {}
    for (variable, residual, optimizer), total in zip(found, totals, strict=True):
        residual.assign(tf.zeros_like(residual))
        for inner in compat.innermost_optimizers(optimizer) if tf.math.count_nonzero(total) else ():
            if any(one is variable or one is compat.stored(variable) for one in compat.variables_of(inner)):
                updates.setdefault(inner, []).append((inner.scale_loss(total), variable))
    with strategy.scope():
        for inner, pairs in updates.items():
            # Schedules, gradient accumulation and checkpoints count steps, and this is not one.
            compat.step_counter(inner).assign_sub(1)
            inner.apply_gradients(pairs)
