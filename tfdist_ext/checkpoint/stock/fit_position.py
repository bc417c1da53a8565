"""Derives the epoch and the input position of a `fit` from a step, which is all that a stock checkpoint has."""

from __future__ import annotations

import math
from typing import Any

from absl import logging

from tfdist_ext import compat, errors
from tfdist_ext.checkpoint.state.input_position import REPLAY
from tfdist_ext.checkpoint.state.training_state import TrainingState
from tfdist_ext.contracts import SourcedDataset, savable


def go_to(state: TrainingState, params: dict[str, Any]) -> None:
    """Makes the running `fit` continue as if it had trained `state.step` steps, or up to its `initial_epoch`.

    Args:
        state: The restored state.
        params: Those of the callbacks.

    Raises:
        CheckpointError: The epoch cannot be derived.
    """
    fit = compat.RunningFit.current()
    assert fit is not None and state.position is not None
    epochs = fit.epochs
    size, length = epochs.steps_per_execution, epochs.data_adapter.num_batches
    limit = math.ceil(max(0, epochs.steps_per_epoch or 0) / size) * size
    steps = limit or params["steps"] or length
    # With `steps_per_epoch`, the end of the data also ends an epoch.
    per_pass = math.ceil(length / limit) if limit and length else 1
    epoch, batch, reason = compat.initial_epoch_argument(state.model), 0, "as `initial_epoch` specifies"
    if not epoch:
        if not state.step:
            return
        if not steps:
            raise errors.CheckpointError(
                f"The `tf.train.Checkpoint` of step {state.step} has no epoch, and the length of the input is unknown. "
                "Pass the number of finished epochs to `fit` as `initial_epoch`, or apply "
                "`tf.data.experimental.assert_cardinality` to the dataset."
            )
        num_passes, rest = divmod(state.step, length if limit and length else steps)
        epoch, batch = num_passes * per_pass + rest // steps, rest % steps // size * size
        reason = f"assuming that the earlier epochs had {steps} steps too (if not, pass `initial_epoch`)"
    if epoch >= params["epochs"]:
        compat.set_first_epoch(state.model, epoch)
        state.epoch = epoch
        logging.warning(
            "Step %d has finished %d epochs, %s, so nothing is left to train. `epochs` is the total; raise it.",
            state.step, epoch, reason,
        )  # fmt: skip
        return

    has_servers = savable(state.strategy).saved_ledger is not None
    if limit:
        num_passes, within = divmod(epoch, per_pass) if length else (0, epoch)
        passes, num_batches = [length] * num_passes, within * limit + batch
    elif length:  # Keras opens a second pass after each epoch, and never reads it.
        passes, num_batches = [length, 0] * epoch, batch
    else:  # The end of the data counts as a batch.
        passes, num_batches = [(steps or state.step // epoch) + 1] * epoch, batch
    is_python = state.fit_input is not None and state.fit_input.is_python
    # An update on parameter servers can take any number of batches.
    starts_over = is_python or bool(num_batches and has_servers and params["steps"] != length)
    if starts_over:
        batch = num_batches = 0
    if not is_python:
        _load(state, epochs.dataset, passes, num_batches)
    compat.set_first_epoch(state.model, epoch)
    state.epoch, state.batch, state.position.reading.first_step = epoch, batch, batch
    logging.warning(
        "`fit` continues after %d epochs and %d steps, %s.%s",
        epoch, batch, reason, " The input starts at its first batch." * starts_over,
    )  # fmt: skip


def _load(state: TrainingState, dataset: Any, passes: list[int], num_batches: int) -> None:
    """Moves the position past some passes, given the batches that each has read, and into the next one."""
    position = state.position
    assert position is not None
    asked = [*position.passes_since(0), *passes, *([num_batches] if num_batches else [])]
    layout = dataset.input_layout if isinstance(dataset, SourcedDataset) else {}
    derived = {
        "how": REPLAY,
        "asked": asked,
        "num_opened": len(asked),
        "num_batches": num_batches,
        "layout": layout,
    }
    position.load({**position.state(), **derived, "leases": None}, within=bool(num_batches))
