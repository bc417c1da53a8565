"""Derives the epoch and the input position of a `fit` from the counters of a stock checkpoint."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from tfdist_ext._src.checkpoint.stock.counters import EPOCH_NAMES, STEP_NAMES

# The finished epochs, the further steps and the basis of a position; or why it is unknown.
_Found = tuple[int, int, str] | str


class Lengths(NamedTuple):
    """How a call of `fit` reads its input.

    Attributes:
        num_batches: The length of the input, if it is known.
        steps: The steps of an epoch that the callbacks are given, if they are known.
        steps_per_epoch: The argument of `fit`.
        steps_per_execution: The argument of `compile`.
        is_python: Whether the input is a generator or a `PyDataset`.
        has_servers: Whether parameter servers apply the updates, each of which can take any number of batches.
        may_skip_steps: Whether loss scaling keeps the optimizer from counting some steps.
    """

    num_batches: int | None = None
    steps: int | None = None
    steps_per_epoch: int | None = None
    steps_per_execution: int = 1
    is_python: bool = False
    has_servers: bool = False
    may_skip_steps: bool = False

    @property
    def limit(self) -> int:
        """The steps after which `steps_per_epoch` ends an epoch, or 0."""
        size = self.steps_per_execution
        return math.ceil(max(0, self.steps_per_epoch or 0) / size) * size

    @property
    def epoch_steps(self) -> int:
        """The steps of an epoch, or 0 if they are unknown."""
        return self.limit or self.steps or self.num_batches or 0

    @property
    def epochs_per_pass(self) -> int:
        """With `steps_per_epoch`, the end of the data also ends an epoch."""
        return math.ceil(self.num_batches / self.limit) if self.limit and self.num_batches else 1

    def after(self, step: int) -> tuple[int, int]:
        """Returns the finished epochs and the further steps after a number of steps."""
        num_passes, rest = divmod(step, (self.limit and self.num_batches) or self.epoch_steps)
        return num_passes * self.epochs_per_pass + rest // self.epoch_steps, rest % self.epoch_steps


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


def derive(
    step: int, initial_epoch: int, epochs: int, lengths: Lengths, counters: Mapping[str, int]
) -> Position | str:
    """Returns where a call continues, or why that is unknown, as the predicate of a sentence about the checkpoint.

    Args:
        step: The count of the optimizer, which `compile` resets; without one, that of a saved counter.
        initial_epoch: The argument of `fit`, which takes precedence.
        epochs: The argument of `fit`.
        lengths: How the input is read.
        counters: The counters that were saved beside the model, by keyword.
    """
    size, length, limit = lengths.steps_per_execution, lengths.num_batches, lengths.limit
    name = next((one for one in EPOCH_NAMES if one in counters), None)
    if initial_epoch:
        saved = f" (the checkpoint has `{name}`={counters[name]})" if name else ""
        found: _Found = initial_epoch, 0, f"as `initial_epoch` specifies{saved}"
    else:
        found = (
            _by_epoch(name, counters, step, epochs, lengths) if name else _by_step(counters, step, lengths)
        )
    if isinstance(found, str):
        return found
    epoch, batch, basis = found[0], found[1] // size * size, found[2]
    if epoch >= epochs:
        return Position(epoch, 0, None, 0, basis)
    if limit:
        num_passes, within = divmod(epoch, lengths.epochs_per_pass) if length else (0, epoch)
        passes, num_batches = [length or 0] * num_passes, within * limit + batch
    elif length:  # Keras opens a second pass after each epoch, and never reads it.
        passes, num_batches = [length, 0] * epoch, batch
    else:  # The end of the data counts as a batch.
        passes, num_batches = [(lengths.epoch_steps or step // (epoch or 1)) + 1] * epoch, batch
    if lengths.is_python or (num_batches and lengths.has_servers and lengths.steps != length):
        basis += ". The input starts at its first batch"
        return Position(epoch, 0, None if lengths.is_python else passes, 0, basis)
    return Position(epoch, batch, passes, num_batches, basis)


def _by_epoch(name: str, counters: Mapping[str, int], step: int, epochs: int, lengths: Lengths) -> _Found:
    """Programs store the number of finished epochs, or one less or more. Only a count of steps can tell which."""
    saved, text, steps = counters[name], f"`{name}`={counters[name]}", lengths.epoch_steps
    larger = [counters[one] for one in STEP_NAMES if counters.get(one, 0) > step + 1]
    places = [lengths.after(count) for count in (step, *larger) if count and steps]
    for epoch, batch in places:
        if epoch - saved in (0, 1):
            return epoch, batch, f"as its steps and {text} agree (if not, pass `initial_epoch`)"
    for epoch, batch in places[-1:]:
        # Whole epochs are missing from the steps after a `compile`, but a single one also with a counter from 1.
        if not (epoch < saved and lengths.may_skip_steps if batch else epoch < saved - 1):
            return (
                f"has {text}, but its steps are {epoch} epochs of {steps} steps and {batch} more. The model was "
                "compiled again, an epoch had another length, or the counter starts at 1"
            )
    if name == "epochs" and saved >= epochs:
        return f"has {text}, which may be the total number of epochs instead of the finished ones"
    advice = f"if it is an index, pass `initial_epoch={saved + 1}`"
    return saved, 0, f"assuming that {text} counts the finished ones ({advice})"


def _by_step(counters: Mapping[str, int], step: int, lengths: Lengths) -> _Found:
    """A counter of steps may start at 1, or count epochs or saves instead."""
    if not step and not any(count > 1 for count in counters.values()):
        return 0, 0, "as the checkpoint records no steps"
    if not lengths.epoch_steps:
        return "has no epoch, and the length of the input is unknown (see `tf.data.experimental.assert_cardinality`)"
    epoch, batch = lengths.after(step)
    basis = f"the earlier epochs had {lengths.epoch_steps} steps too (if not, pass `initial_epoch`)"
    for name, count in counters.items():
        place = lengths.after(count)
        if count >= step and (place[1] == batch or (lengths.may_skip_steps and not place[1])):
            return *place, f"assuming that `{name}`={count} counts steps, and that {basis}"
        if abs(count - step) > 1 and count > epoch + 1:
            return (
                f"also has `{name}`={count}, which fits neither its steps nor its {epoch} epochs. The model was "
                "compiled again, steps were skipped, or the counter has another unit"
            )
    return epoch, batch, f"assuming that {basis}"
