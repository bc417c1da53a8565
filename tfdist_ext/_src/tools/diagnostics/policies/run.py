"""The record of one run under one update policy."""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

import numpy as np


class Point(NamedTuple):
    """One evaluation: the training time, updates and applied batches so far, and the loss."""

    seconds: float
    steps: int
    batches: int
    loss: float


@dataclasses.dataclass(frozen=True)
class PolicyRun:
    """One run under one policy.

    Attributes:
        label: The name of the policy.
        seed: The seed of the run.
        curve: A named tuple `(seconds, steps, batches, loss)` for each evaluation.
        straggler_seconds: When the last worker became slow, or None.
        statistics: `ParameterServerStrategy.statistics` at the last update, or None for one device.
        learning_rate: The rate from `learning_rates`, or None if the model kept its own.
        num_workers: The number of workers, including backup workers; 1 for one device.
        metrics: The values of each scalar compiled metric at the points of `curve`.
        clock: "simulated" or "wall".
        distortion: Why the times do not represent the cluster, for example because the host was busy; or None.
        instability: The warning about the measured staleness and the optimizer, or None.
        divides_batch: Whether the policy divides each batch among the workers.
    """

    label: str
    seed: int
    curve: tuple[Point, ...]
    straggler_seconds: float | None
    statistics: dict[str, Any] | None
    learning_rate: float | None = None
    num_workers: int = 1
    metrics: dict[str, tuple[float, ...]] = dataclasses.field(default_factory=dict, hash=False)
    clock: str = "wall"
    distortion: str | None = None
    instability: str | None = None
    divides_batch: bool = False

    @property
    def final_loss(self) -> float:
        """The loss after the last update; infinity if it is not finite."""
        return self.curve[-1].loss if np.isfinite(self.curve[-1].loss) else np.inf

    @property
    def staleness(self) -> dict[int, int]:
        """The number of applied pushes by staleness; empty for one device."""
        return {} if self.statistics is None else self.statistics["total"]["ages"]

    @property
    def largest_rise(self) -> float:
        """The most by which the loss exceeded an earlier one; NaN if the loss was ever NaN."""
        losses = np.array([point.loss for point in self.curve])
        return float(np.max(losses - np.minimum.accumulate(losses)))

    def seconds_to(self, loss: float) -> float | None:
        """Returns the time of the first evaluation that reached a loss, or None."""
        return next((point.seconds for point in self.curve if point.loss <= loss), None)
