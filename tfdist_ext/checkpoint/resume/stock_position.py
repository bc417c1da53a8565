"""Derives the epoch and the input position of a `fit` from a step, which is all that a stock checkpoint has."""

from __future__ import annotations

import math
from typing import NamedTuple


class Lengths(NamedTuple):
    """How a call of `fit` reads its input.

    Attributes:
        num_batches: The length of the input, if it is known.
        steps: The steps of an epoch that the callbacks are given, if they are known.
        steps_per_epoch: The argument of `fit`.
        steps_per_execution: The argument of `compile`.
        is_python: Whether the input is a generator or a `PyDataset`.
        has_servers: Whether parameter servers apply the updates, each of which can take any number of batches.
    """

    num_batches: int | None = None
    steps: int | None = None
    steps_per_epoch: int | None = None
    steps_per_execution: int = 1
    is_python: bool = False
    has_servers: bool = False


class Position(NamedTuple):
    """Where a call continues.

    Attributes:
        epoch: The first epoch.
        batch: The first step of that epoch.
        passes: The batches that each earlier pass has read, or None to leave the input as it is.
        num_batches: The batches that the current pass has read.
        basis: What it was derived from, as part of a message.
    """

    epoch: int
    batch: int
    passes: list[int] | None
    num_batches: int
    basis: str


def derive(step: int, initial_epoch: int, epochs: int, lengths: Lengths) -> Position | None:
    """Returns the position after `step` steps or at `initial_epoch`, or None if the length of an epoch is unknown."""
    size, length = lengths.steps_per_execution, lengths.num_batches
    limit = math.ceil(max(0, lengths.steps_per_epoch or 0) / size) * size
    steps = limit or lengths.steps or length
    # With `steps_per_epoch`, the end of the data also ends an epoch.
    per_pass = math.ceil(length / limit) if limit and length else 1
    epoch, batch, basis = initial_epoch, 0, "as `initial_epoch` specifies"
    if not epoch:
        if not steps:
            return None
        num_passes, rest = divmod(step, length if limit and length else steps)
        epoch, batch = num_passes * per_pass + rest // steps, rest % steps // size * size
        basis = f"assuming that the earlier epochs had {steps} steps too (if not, pass `initial_epoch`)"
    if epoch >= epochs:
        return Position(epoch, 0, None, 0, basis)
    if limit:
        num_passes, within = divmod(epoch, per_pass) if length else (0, epoch)
        passes, num_batches = [length or 0] * num_passes, within * limit + batch
    elif length:  # Keras opens a second pass after each epoch, and never reads it.
        passes, num_batches = [length, 0] * epoch, batch
    else:  # The end of the data counts as a batch.
        passes, num_batches = [(steps or step // epoch) + 1] * epoch, batch
    if lengths.is_python or (num_batches and lengths.has_servers and lengths.steps != length):
        basis += ". The input starts at its first batch"
        return Position(epoch, 0, None if lengths.is_python else passes, 0, basis)
    return Position(epoch, batch, passes, num_batches, basis)
